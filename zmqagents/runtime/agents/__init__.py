"""The agents of this process: made, called, moved, and where users want them to live."""
