"""``zmqagents run``: a supervisor and its worker processes. Only the workers import AutoGen and the application.

Workers are new interpreters, so a reload picks up new code, and a broken import can't end the supervisor. A worker dies
with its runner: a draining orphan would hold the next runner's ports and ids.
"""
