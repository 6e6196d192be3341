"""A runtime in its host process: forks, green threads, the end of the event loop, and other runtimes.

Signals and descriptors are handled in ``zmqagents._platform``, because the forwarder and the stores need them, too.
"""
