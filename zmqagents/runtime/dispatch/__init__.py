"""The one path from an accepted message to its handler and its outcome."""
