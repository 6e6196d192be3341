"""Replays stored jobs with new code, without running a step, for ``zmqagents jobs check``.

``checker.py`` copies the jobs into a private store, ``isolation.py`` has the runtime that the application is set up
in, and ``replay.py`` replays one job, up to its first difference or new work.
"""
