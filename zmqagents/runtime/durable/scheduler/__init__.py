"""Decides when and where a durable message runs, and makes the attempt."""
