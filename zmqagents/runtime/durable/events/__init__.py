"""Defines how an event outlives its publisher: durable events, the outbox and stored dead letters."""
