"""Publishing, subscriptions and the delivery of events."""
