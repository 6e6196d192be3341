"""The stored forms of durable work, and access to them."""
