"""How jobs and reminders are stored."""
