"""Jobs: the application's handle, and the operations at an agent's home."""
