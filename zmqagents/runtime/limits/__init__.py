"""Concurrency limits: locks per agent, slots per process and cluster, and deadlock detection."""
