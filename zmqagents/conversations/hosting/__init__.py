"""The hosting side: the Core agent of a conversation, and all that it reads and writes for a turn."""
