"""All that the layers above may import of the runtime, by subject. None of it is public.

The contracts in setup.cfg say which layer may use which module. Code that needs much more than these names
belongs in the runtime, as ``administration/`` and ``job_check/`` do.
"""
