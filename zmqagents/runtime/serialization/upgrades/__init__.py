"""Keeps the hashes that earlier releases have stored valid. The hashed values aren't stored, so none can be rewritten.

Release 0.9.0 also hashed every message by its payload, even one with a set. ``sameness.py`` has that as a form.
"""
