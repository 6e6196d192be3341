"""The user for whom a handler runs, or a message is sent."""

from zmqagents.runtime.context import User, acting_as, as_user, current_actor, current_user, user_prefix
from zmqagents.runtime.schema import is_user_key

__all__ = ["User", "acting_as", "as_user", "current_actor", "current_user", "is_user_key", "user_prefix"]
