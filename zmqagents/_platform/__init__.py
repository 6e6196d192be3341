"""Signals, fork, file locks and event loops, with one interface for Linux, macOS and Windows."""
