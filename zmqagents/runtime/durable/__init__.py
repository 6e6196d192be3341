"""Durable execution: jobs, reminders and events that are kept in a store, and so survive their processes."""
