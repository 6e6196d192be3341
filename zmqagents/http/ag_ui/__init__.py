"""AG-UI: a thread is a conversation, a run is a turn, and open requests are interrupts."""
