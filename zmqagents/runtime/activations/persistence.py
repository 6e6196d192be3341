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
_EXPIRE_S = "__zmqagents_expire_s__"
_FRAMEWORKS = {"autogen_core", "autogen_agentchat", "autogen_ext"}
"""AgentChat's containers save their state, but their ids are random: nobody would ask for it again."""


def persistent(
    kept: bool = True,  # noqa: FBT001, FBT002
    *,
    every_s: float = 0.0,
    expire_s: float | None = None,
) -> Callable[[AgentClassT], AgentClassT]:
    """Class decorator: how the agents of a class are persisted.

    By default, state is committed before the response is sent. With ``every_s``, it is written that many seconds after
    a change, and a killed process loses later changes. With ``False``, it is never written. An agent that is unused for
    ``expire_s`` is deleted. Raises ConfigError for an invalid time; TypeError if it doesn't decorate a class.
    """
    if not isinstance(kept, bool):
        raise TypeError("@persistent takes True or False, and every_s=: write @persistent(every_s=5) above the class")
    check_number("every_s", every_s, 0, math.inf, "write a number of seconds, 0 or more")
    if expire_s is not None:
        check_number("expire_s", expire_s, 0.1, 1e10, "write a number of seconds, at least 0.1, or leave it out")

    def decorate(cls: AgentClassT) -> AgentClassT:
        if not isinstance(cls, type):
            raise TypeError("@persistent is for agent classes: write it above the class")
        setattr(cls, _EVERY_S, float(every_s) if kept else None)
        setattr(cls, _EXPIRE_S, expire_s)
        return cls

    return decorate


def expire_s_of(cls: type[Any] | None) -> float | None:
    """How long its agents may be unused before they are deleted; None for no limit."""
    return getattr(cls, _EXPIRE_S, None)


def saves_state(cls: type[Any]) -> bool:
    """Whether the class overrides ``save_state`` and ``load_state``, or inherits them from one that isn't AutoGen's."""
    return all(_is_own(cls, name) for name in ("save_state", "load_state"))


def _is_own(cls: type[Any], name: str) -> bool:
    owner = next((base for base in cls.__mro__ if name in vars(base)), None)
    return owner is not None and owner.__module__.partition(".")[0] not in _FRAMEWORKS


@cache
def snapshot_interval_s(cls: type[Any]) -> float | None:
    """How many seconds after a change its agents' states are written; 0 before the answer leaves, None never."""
    every_s: float | None = getattr(cls, _EVERY_S, 0.0)
    return every_s if every_s is not None and saves_state(cls) else None
