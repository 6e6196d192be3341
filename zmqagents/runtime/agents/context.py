"""The call chain of a handler, which the calls it makes belong to (SPEC.md section 8.2).

A call is *nested* if a handler makes it before that handler has ended. Nested calls have a chain: ``current_chain()``
here, ``Request.chain`` or ``Agent.chain`` on the wire. All calls that they lead to have the same one. For other calls
it is None.

The running handler is kept in a context variable, as its deadline is. Background tasks that it leaves behind inherit
the context, but once the handler has ended, their calls are not nested any more.
"""

from __future__ import annotations

from bisect import bisect_left
from contextvars import ContextVar
from time import monotonic
from typing import Any, Protocol

from autogen_core import MessageContext
from msgspec import Struct

from zmqagents.protocol.agents.call_chains import Chains
from zmqagents.protocol.wire.ids import AgentKey, ChainId
from zmqagents.runtime.identities import type_of
from zmqagents.runtime.telemetry.counters import Counts, Tally
from zmqagents.runtime.telemetry.runs import Runs
from zmqagents.runtime.telemetry.stats import BOUNDS_S


class PartSender(Protocol):
    """Where the parts of one answer go."""

    async def send(self, part: Any) -> None:
        """Send one; waits while the reader is slow."""


class RunningHandler(Struct, eq=False):
    """A running handler; the calls of this task are its own from ``begin`` to ``end``."""

    chains: Chains
    key: AgentKey
    own_chain: ChainId | None
    """That of the call it handles: None for an event, or if that call is not nested."""
    number: int = 0
    """That of its task in the runtime."""
    parts: Any = None
    """A ``PartSender`` for the parts of its answer; None if its caller wants none."""
    joined: bool = False
    has_ended: bool = False
    error: BaseException | None = None
    """What it ended with; to be set before ``end``."""
    tally: Tally | None = None
    """Where it is counted."""
    runs: Runs | None = None
    """Where it is recorded, while somebody looks."""
    began_s: float = 0.0

    def begin(self, counts: Counts, agent_type: str, message: Any, context: MessageContext) -> None:
        """It is about to be called, and counts from now on."""
        _handler.set(self)
        sender = context.sender
        sender_type = None if sender is None else type_of(sender)
        tally = self.tally = counts.handled[sender_type, agent_type, type(message), context.is_rpc]
        tally.begun += 1
        if counts.held.wants_wake:
            counts.held.wake()
        if counts.runs.watched:
            self.runs = counts.runs
            counts.runs.begin(self, self.key, message, context)
        self.began_s = monotonic()

    def call(self) -> ChainId | None:
        """The chain for a call that the handler makes now; None once it has ended."""
        if self.has_ended:
            return None
        if self.own_chain is None:
            self.own_chain = self.chains.begin()
        if not self.joined:
            self.joined = True
            self.chains.join(self.key, self.own_chain)
        return self.own_chain

    @property
    def chain(self) -> ChainId | None:
        """The chain of the calls it has made; None if it has made none."""
        return self.own_chain if self.joined else None

    def end(self) -> None:
        """The handler has ended."""
        self.has_ended = True
        tally = self.tally
        if tally is not None:
            if self.error is not None:
                tally = tally.failed(self.error)
            taken_s = monotonic() - self.began_s  # as ``Tally.add``, whose call would take as long as what it does
            tally.total_s += taken_s
            tally.buckets[bisect_left(BOUNDS_S, taken_s)] += 1
            if self.runs is not None:
                self.runs.end(self, self.error, self.own_chain)
        if self.joined and self.own_chain is not None:
            self.chains.leave(self.key, self.own_chain)


_handler: ContextVar[RunningHandler | None] = ContextVar("zmqagents_handler", default=None)


def running_handler() -> RunningHandler | None:
    """The handler that this task, or the one that has started it, runs or ran; None if there is none."""
    return _handler.get()


def current_chain() -> ChainId | None:
    """The chain for a call made now; None unless a running handler makes it."""
    handler = _handler.get()
    return None if handler is None else handler.call()


def caller_of(chains: Chains) -> int | None:
    """The task number of the running handler of the node of ``chains`` that has led to this call, or None."""
    handler = _handler.get()
    return None if handler is None or handler.chains is not chains or handler.has_ended else handler.number
