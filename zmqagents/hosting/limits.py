"""Applies the options of ``host()`` to an agent class."""

from __future__ import annotations

from dataclasses import asdict
from typing import TypeVar, cast

from autogen_core import Agent

from zmqagents.config import Concurrency
from zmqagents.errors import ConfigError
from zmqagents.runtime.activations.persistence import persistent
from zmqagents.runtime.limits.concurrency import concurrency

AgentClassT = TypeVar("AgentClassT", bound=type[Agent])


def check_per_agent(per_agent: int | None) -> None:
    """Raises ConfigError unless it is 1 or None."""
    if per_agent not in (None, 1):
        raise ConfigError(f"per_agent={per_agent!r}: a conversation takes one turn at a time; write 1, or leave it out")


def configured(cls: AgentClassT, limits: Concurrency, expire_s: float | None = None) -> AgentClassT:
    """A subclass with these options. Raises ConfigError."""
    subclass = cast("AgentClassT", type(cls.__name__, (cls,), {"__module__": cls.__module__, "__doc__": cls.__doc__}))
    return persistent(expire_s=expire_s)(concurrency(**asdict(limits))(subclass))
