"""Lets the runtimes of one process share the codecs of the classes that never change.

Each runtime builds the codecs of every class that it registers, and a hosted agent registers dozens. An application
does that once, but the tests start thousands of runtimes. Classes that a test defines still get new codecs each time.
"""

import functools

PACKAGES = ("zmqagents.", "autogen_agentchat.", "autogen_core.")


def share_codecs(packages=PACKAGES):
    """From now on, build the codecs of a class in these packages only once."""
    from zmqagents.runtime.serialization import registry

    build = registry.builtin_codecs
    build_once = functools.cache(build)

    def codecs_of(cls):
        if cls.__module__.startswith(packages):
            return build_once(cls)
        return build(cls)

    registry.builtin_codecs = codecs_of
