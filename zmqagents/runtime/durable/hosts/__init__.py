"""The hosts of durable work: which one is responsible, whether it is alive, and types that have none."""
