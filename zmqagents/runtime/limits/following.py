"""How queued messages follow their agent to another host, and what keeps it from moving. See ``moving.py``.

A move must lose no message, and change no sender's order. So an agent moves only if all its messages are of one kind.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple, Protocol

from zmqagents.protocol.agents.call_route import MAX_HOPS
from zmqagents.protocol.agents.event_order import FREE_HOPS
from zmqagents.protocol.wire.ids import NodeId

MAX_MOVES = MAX_HOPS - 1  # a further redirection would make the call pause, and later calls would overtake it


class SentMessage(Protocol):
    """What decides whether a message can be passed to another host; see ``Delivery``."""

    resender: NodeId
    hops: int

    @property
    def is_stored(self) -> bool:
        """Whether it is a job or a reminder."""


class MessageKind(Enum):
    """How a queued message follows its agent to another host. Different kinds can overtake each other."""

    STORED = auto()
    """Jobs and reminders, which their scheduler sends again in order."""
    EVENTS = auto()
    """Events, which are forwarded in order."""
    CALLS = auto()
    """Calls from other processes, which their callers send again in order once the agent has arrived."""
    OWN_CALL = auto()
    """A call from this process, which looks for its agent by itself. Two of them can overtake each other."""


class Obstacle(Enum):
    """Why an agent's messages can't follow it, with the advice for the log."""

    MIXED = "Their queues mix calls, events and jobs, which could overtake each other: send them all as jobs"
    OWN_CALLS = "Calls from this process could lose their order: use submit(), or call from another process"
    MAX_QUEUED = "Another host could refuse their calls: remove max_queued, or use submit()"
    TRANSIENT = ""
    """A message has started, has lost its caller, has been intercepted, or has moved too often."""


class Follower(NamedTuple):
    """A queued message, and its kind."""

    message: SentMessage
    kind: MessageKind
    may_be_refused: bool
    """Whether the next host would apply ``max_queued`` to it."""

    def obstacle(self) -> Obstacle | None:
        """Return why it can't follow its agent now, if it can't. Its caller may be lost at any time."""
        message = self.message
        if self.kind is MessageKind.STORED:
            return None
        if self.may_be_refused:
            return Obstacle.MAX_QUEUED
        if self.kind is MessageKind.EVENTS:
            has_to_stay = message.hops >= FREE_HOPS  # its remaining hops are for hosts that stop
        elif self.kind is MessageKind.CALLS:
            has_to_stay = message.hops >= MAX_MOVES or not message.resender
        else:
            has_to_stay = False
        if has_to_stay:
            return Obstacle.TRANSIENT
        return None


def kind_of(message: SentMessage, own_id: NodeId, *, is_call: bool) -> MessageKind:
    """Return the kind of a message."""
    if message.is_stored:
        return MessageKind.STORED
    if not is_call:
        return MessageKind.EVENTS
    if message.resender == own_id:
        return MessageKind.OWN_CALL
    return MessageKind.CALLS


def obstacle_among(followers: Iterable[Follower | None]) -> Obstacle | None:
    """Return why one agent's messages can't all follow it in order, if they can't. None is one that has to run here."""
    kind = None
    for follower in followers:
        if follower is None:
            return Obstacle.TRANSIENT
        obstacle = follower.obstacle()
        if obstacle is not None:
            return obstacle
        if kind is None:
            kind = follower.kind
        elif MessageKind.OWN_CALL in (kind, follower.kind):
            return Obstacle.OWN_CALLS
        elif kind is not follower.kind:
            return Obstacle.MIXED
    return None
