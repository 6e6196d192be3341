"""The calling side: a conversation, and the handles of its turns."""
