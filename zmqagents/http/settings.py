"""The validated arguments of ``create_app``."""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import TypeAlias

from starlette.requests import Request

from zmqagents._secrets import quoted
from zmqagents.config import check_number
from zmqagents.conversations.turn import agent_type
from zmqagents.errors import ConfigError
from zmqagents.runtime.api.jobs import Retry
from zmqagents.runtime.api.users import User

Authenticate: TypeAlias = Callable[[Request], User | str | Awaitable[User | str | None] | None]

_USER_LIMITS = ("max_requests_per_user", "max_turns_per_user", "max_bytes_per_user")
_FORMS = {
    "agents": (r"[\w.-]+", "the types of agents, such as ['shop']"),
    "conversations": (r"[^/{}\x00-\x1f]+", "the names that were passed to host(), such as ['support']"),
    "allowed_hosts": (r"\*|(\*\.)?[\w.-]+", "host names without a port, such as ['api.example.com']"),
    "allowed_origins": (r"\*|https?://[^/\s@]+", "origins without a path, such as ['https://app.example.com']"),
}


@dataclass(frozen=True, kw_only=True)
class AppSettings:
    """The arguments of ``create_app``. An invalid one raises ConfigError."""

    agents: Collection[str] = ()
    conversations: Collection[str] = ()
    authenticate: Authenticate | None = None
    allowed_hosts: Collection[str] = ()
    allowed_origins: Collection[str] = ()
    max_body_bytes: int = 4 << 20
    max_requests: int = 10_000
    max_requests_per_user: int | None = None
    max_turns_per_user: int | None = None
    max_bytes_per_user: int | None = None
    timeout_s: float = 300.0
    retry: Retry | None = None
    retention_s: float | None = None
    allow_delete_me: bool = False
    allows_slashes: bool = False
    """Whether keys, job ids and signal names under ``/agents`` may have slashes. Only ``zmqagents dev`` sets this.

    An application may rely on its clients not reaching such keys, or name files after keys.
    """

    @property
    def has_user_limits(self) -> bool:
        """Whether the operator has set any limit per user."""
        return any(getattr(self, name) is not None for name in _USER_LIMITS)

    def __post_init__(self) -> None:
        for name, (form, advice) in _FORMS.items():
            values = getattr(self, name)
            if isinstance(values, str) or not isinstance(values, Collection):
                raise ConfigError(f"{name}={quoted(values)}: write a list of {advice}")
            for value in values:
                if not (isinstance(value, str) and re.fullmatch(form, value)):
                    raise ConfigError(f"{name} has {quoted(value)}: write {advice}")
        for name in self.conversations:
            if agent_type(name) in self.agents:
                raise ConfigError(f"{name!r} is a hosted agent: remove it from agents= (--agent), which hides nothing")
        if self.authenticate is not None and not callable(self.authenticate):
            raise ConfigError("authenticate: write a function that takes a request and returns a user id or None")
        if "*" in self.allowed_origins and self.authenticate is None:
            raise ConfigError("the origin '*' needs authentication, or any web page could call your agents")
        self._check_deletion()
        if self.retry is not None and not isinstance(self.retry, Retry):
            raise ConfigError(f"retry={self.retry!r:.80}: write Retry(attempts=3), or leave it out")
        for name in (
            "max_body_bytes",
            "max_requests",
            *(limit for limit in _USER_LIMITS if getattr(self, limit) is not None),
        ):
            check_number(name, getattr(self, name), 1, math.inf, "write a whole number above 0", whole=True)
        for name in ("timeout_s",) if self.retention_s is None else ("timeout_s", "retention_s"):
            check_number(name, getattr(self, name), 0.001, 1e10, "write a number of seconds above 0")

    def _check_deletion(self) -> None:
        if not isinstance(self.allow_delete_me, bool):
            raise ConfigError(f"allow_delete_me={quoted(self.allow_delete_me)}: write True or False")
        if self.allow_delete_me and self.authenticate is None:
            raise ConfigError("DELETE /me needs authentication, since without it there are no users")
