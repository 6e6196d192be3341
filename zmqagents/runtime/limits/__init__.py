"""Concurrency limits: turns per agent, slots per process and cluster, and deadlock detection."""
