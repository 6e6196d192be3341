"""The import path of these names in release 0.1.0."""

from zmqagents.runtime.durable.reminders.service import Reminder

__all__ = ["Reminder"]
