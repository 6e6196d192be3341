"""How one run of a job or reminder begins and ends."""
