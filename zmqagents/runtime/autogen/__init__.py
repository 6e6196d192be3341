"""Stored names of classes. Nothing is defined here."""
