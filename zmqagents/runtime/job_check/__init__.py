"""Replays stored jobs with new code, without running a step, for ``zmqagents jobs check``.

``checker.py`` copies the jobs into a private store, ``isolation.py`` has the runtime that the application is set up
in, and ``replay.py`` decides how far one job's handler gets, and what that shows.
"""
