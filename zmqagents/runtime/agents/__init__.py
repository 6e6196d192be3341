"""The agents of this process: creation, dispatch, persistence, placement and migration."""
