"""Runs the attempts at durable messages, in the process that has their agent."""
