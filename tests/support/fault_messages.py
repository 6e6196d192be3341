"""Requests and responses of the agents that count their calls."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Add:
    """Number ``number``, which nobody else sends to this agent."""

    number: int


@dataclass
class Added:
    """Where the call was handled, and how many calls the agent has handled in total, across migrations."""

    pid: int
    total: int
