"""Continues the graphs that earlier releases have left unfinished. No other part of this adapter names a release.

- ``node_steps`` runs a turn that has no progress log.
- ``log_entries`` reads the progress log of release 0.4.0.
- ``paused_tasks`` resumes a task that was interrupted before there were memos.
"""
