"""What a job has done and waits for: its journal, its signals, and the replay of its steps."""
