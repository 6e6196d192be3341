"""Durable execution: jobs, reminders and events that are written to a store, and so survive their processes."""
