"""Events that outlive their publisher: durable events, the outbox and stored dead letters."""
