"""``zmqagents run``: a supervisor and its worker processes. Only the workers import AutoGen and the application."""
