"""Work that survives its processes: messages in the store, and the scheduler that runs them."""
