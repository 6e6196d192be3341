"""``BlockingClient``: a runtime in a background thread, for code without an event loop."""
