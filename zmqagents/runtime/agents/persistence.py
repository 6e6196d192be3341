"""Which agents' states are kept in the state store: those whose class saves and loads its state, unless it says no."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache
from typing import Any, TypeVar

from autogen_core import Agent

from zmqagents.config import check_number

AgentClassT = TypeVar("AgentClassT", bound=type[Agent])

_EVERY_S = "__zmqagents_every_s__"
_FRAMEWORKS = {"autogen_core", "autogen_agentchat", "autogen_ext"}
"""AgentChat's containers save their state, but their ids are random: nobody would ask for it again."""


def persistent(kept: bool = True, *, every_s: float = 0.0) -> Callable[[AgentClassT], AgentClassT]:  # noqa: FBT001, FBT002
    """Class decorator: how a state store keeps the agents of a class.

    Without it, the state of an agent is durable before its answers leave. With ``every_s``, answers don't wait: the
    state is written that many seconds after a change, and a killed process loses what came since. With ``False``, it is
    never written. Raises ConfigError for an invalid time; TypeError if it doesn't decorate a class.
    """
    if not isinstance(kept, bool):
        raise TypeError("@persistent takes True or False, and every_s=: write @persistent(every_s=5) above the class")
    check_number("every_s", every_s, 0, math.inf, "write a number of seconds, 0 or more")

    def decorate(cls: AgentClassT) -> AgentClassT:
        if not isinstance(cls, type):
            raise TypeError("@persistent is for agent classes: write it above the class")
        setattr(cls, _EVERY_S, float(every_s) if kept else None)
        return cls

    return decorate


def saves_state(cls: type[Any]) -> bool:
    """Whether the class overrides ``save_state`` and ``load_state``, or inherits them from one that isn't AutoGen's."""
    return all(_is_own(cls, name) for name in ("save_state", "load_state"))


def _is_own(cls: type[Any], name: str) -> bool:
    owner = next((base for base in cls.__mro__ if name in vars(base)), None)
    return owner is not None and owner.__module__.partition(".")[0] not in _FRAMEWORKS


@cache
def kept_every_s(cls: type[Any]) -> float | None:
    """How many seconds after a change its agents' states are written; 0 before the answer leaves, None never."""
    every_s: float | None = getattr(cls, _EVERY_S, 0.0)
    return every_s if every_s is not None and saves_state(cls) else None
