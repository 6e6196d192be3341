"""The code of ``tools/real-model``."""
