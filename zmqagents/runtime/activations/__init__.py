"""The agents of this process: their factories, instances, persistence, placement and migration."""
