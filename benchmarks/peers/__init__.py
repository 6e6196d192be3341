"""One module per peer: how its sides start, and how it implements a call and an event."""
