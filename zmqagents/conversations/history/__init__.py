"""The stored form of a conversation: its phase, its finished turns, and what keeps them small."""
