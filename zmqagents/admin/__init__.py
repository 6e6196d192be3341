"""Clients of a runtime for administration: the command line and the dashboard build on them.

They are members, and see the same cluster as any other process.
"""
