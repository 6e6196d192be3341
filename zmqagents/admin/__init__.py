"""Clients of a runtime for administration: the command line and the dashboard build on them."""
