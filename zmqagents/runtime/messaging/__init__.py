"""Messages on their way: calls and events that go out, and those that come in."""
