"""This process as a member of its cluster."""
