"""The user for whom a handler runs, or a message is sent."""

from zmqagents.runtime.context import User, acting_as, as_user, current_actor, current_user, user_prefix

__all__ = ["User", "acting_as", "as_user", "current_actor", "current_user", "user_prefix"]
