"""The other runtimes of this process.

In a program, several runtimes run side by side, as separate processes would. In a notebook or at Python's prompt, an
older runtime that conflicts with a new one was most likely made by an earlier run of the same cell, from older code. It
would keep its port, and share agents with the new one. So it is stopped, and the log says so.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Iterator
from typing import Protocol
from weakref import WeakValueDictionary

from zmqagents.config import RuntimeConfig

logger = logging.getLogger("zmqagents")


class Neighbour(Protocol):
    """What the runtimes of a process know of each other."""

    config: RuntimeConfig
    process_id: int
    """The process that has started it. A fork copies the runtimes of its parent, which go on there."""

    @property
    def is_named(self) -> bool:
        """Whether the user has set the instance id."""

    @property
    def hosted_types(self) -> set[str]:
        """The agent types that are registered."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop it runs in; None if it is stopped, or if that loop is closed."""

    async def stop_quickly(self) -> None:
        """Stop in favour of another runtime; handlers get little time."""


_all: WeakValueDictionary[int, Neighbour] = WeakValueDictionary()
"""Keyed by ``id``, in the order in which they were started. Event loops in several threads may use this at once."""


def is_interactive() -> bool:
    """Whether this is a prompt or a notebook: Python, IPython and Jupyter then set ``sys.ps1``."""
    return hasattr(sys, "ps1")


def enter(own: Neighbour) -> None:
    """Register a runtime that is about to start, as the newest."""
    _all.pop(id(own), None)
    _all[id(own)] = own


async def stop_conflicting(own: Neighbour) -> None:
    """At a prompt, stop the older runtimes of this event loop that conflict with this one."""
    if not is_interactive():
        return
    for other in _older(own):
        why = _in_the_way(own, other)
        if why and other.loop is asyncio.get_running_loop():
            logger.warning(
                "The runtime %s was not stopped, and %s: it is stopped now, in favour of the new one. Call"
                " `await runtime.stop()` before a cell makes another, or give each an instance_id of its own",
                other.config.instance_id,
                why,
            )
            await other.stop_quickly()


def _older(own: Neighbour) -> Iterator[Neighbour]:
    """Running ones that were started before. Newer ones are left out, so that two starts can't wait for each other."""
    for reference in _all.valuerefs():
        other = reference()
        if other is own:
            return
        if other is not None and other.process_id == own.process_id and other.loop is not None:
            yield other


def _in_the_way(own: Neighbour, other: Neighbour) -> str:
    """Why both can't run; empty if they can."""
    mine, its = own.config, other.config
    ports = {mine.port, mine.gossip_port} & {its.port, its.gossip_port} - {0}
    if ports:
        return f"has port {ports.pop()}"
    if mine.cluster != its.cluster:
        return ""
    if mine.instance_id == its.instance_id:
        return "has the same instance_id"
    shared = own.hosted_types & other.hosted_types
    if shared and not (own.is_named and other.is_named):
        return f"hosts agent type {min(shared)!r}, too"
    return ""
