"""What AG-UI and the AI SDK share: a page's message becomes a turn, and a turn becomes texts and tool calls."""
