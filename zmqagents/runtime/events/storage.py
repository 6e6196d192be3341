"""What publishing and delivery need of the layer above them that stores events, ``durable/events/``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Any, NamedTuple, Protocol

from zmqagents.errors import StateVersionError
from zmqagents.protocol.members.membership import MemberChange
from zmqagents.protocol.wire.frames import Event
from zmqagents.protocol.wire.ids import AgentKey


class Accepted(NamedTuple):
    """An event that will survive its publisher."""

    parked: Collection[AgentKey]
    """The recipients that get it from the store, later. The publisher sends it to the others."""
    withdraw: Callable[[], None]
    """To be called if sending fails."""


class EventStorage(Protocol):
    """Durable events, the outbox and stored dead letters."""

    has_absent_subscribers: bool

    def warn_of_absent(self, topic_type: str) -> None:
        """Log the subscribers without a host that miss a plain event on this topic."""

    async def accept(self, event: Event, publisher: AgentKey | None) -> Accepted:
        """Store an event that has a token: with the next commit of ``publisher``, or now if that is None."""

    async def count_attempt(self, event: Event) -> None:
        """A suspect is about to be handled: write that to its records, if this process holds any."""

    def finished(self, token: str, recipient: AgentKey) -> None:
        """The recipient has handled the event."""

    def give_up(self, event: Event, reason: str, *, may_wait: bool = False) -> list[asyncio.Task[Any]]:
        """Make it a dead letter; or, if it ``may_wait``, leave it in the store. Returns the tasks that write it."""

    def is_unhandled(self, recipient: AgentKey, type_name: str) -> bool:
        """Whether this process has no handler for the class."""

    async def must_block(self, recipient: AgentKey, type_name: str, token: str) -> bool:
        """Whether a stored event that ``is_unhandled`` waits for another release. Waits out an outage."""

    async def block(self, event: Event, error: StateVersionError | None) -> None:
        """Store an event for one recipient until a host can handle it, or as a dead letter if it is overdue."""

    async def retry(self, event: Event, reason: str, error: BaseException) -> None:
        """Store a failed event for one recipient: for another attempt, or as a dead letter after the last."""

    def member_changed(self, change: MemberChange) -> None:
        """A member that is gone leaves subscriptions behind, and perhaps stored events."""
