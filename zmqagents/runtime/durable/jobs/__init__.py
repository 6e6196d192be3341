"""What a caller sees of a job: its handle, and the operations behind that handle."""
