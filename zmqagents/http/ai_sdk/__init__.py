"""The AI SDK's UI message stream, for ``useChat``: a chat is a conversation, and a user's message is a turn."""
