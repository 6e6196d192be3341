"""Reminders: named, optionally periodic messages."""
