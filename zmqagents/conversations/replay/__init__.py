"""Records a turn's steps, and replays them in a retry or after ``ask``."""
