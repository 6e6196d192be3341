"""The import path of these names in release 0.1.0."""

from zmqagents.runtime.durable.reminders import Reminder

__all__ = ["Reminder"]
