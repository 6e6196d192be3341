"""Tracks which processes can run a durable message (a job, reminder or stored event)."""
