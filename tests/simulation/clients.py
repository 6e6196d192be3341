"""Calls to agents by key, which follow redirects as the runtime's do."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tests.simulation.application import Handler, name_of
from zmqagents.protocol import effects as e
from zmqagents.protocol.agents.call_route import CallRoute, End, RouteWait
from zmqagents.protocol.link.calls import window_of
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, ChainId, NodeId
from zmqagents.runtime.context import RunningHandler

if TYPE_CHECKING:
    from tests.simulation.process import Process

LOOK_S = 0.1  # instead of whenever anything has changed
DISCOVERY_TIMEOUT_S = 5.0  # the default of the runtime


@dataclass(eq=False)
class AgentCall:
    """One call to an agent, started by ``advance``. Times are on the network's clock."""

    process: Process
    key: AgentKey
    text: str
    message_id: str
    deadline_s: float | None
    """How long it may take."""
    chain: ChainId | None = None
    losses: int = 0
    """How often the call has failed before, with the same message id."""
    then: Callable[[], None] | None = None
    """Called when it has an outcome."""
    begun_s: float = 0.0
    ended_s: float | None = None
    cancelled: bool = False
    outcomes: list[f.Reply | f.Error | e.CallFailure] = field(default_factory=list)
    tries: int = 0
    _exchange: int | None = None
    """The number of the exchange in flight."""
    _handler: Handler | None = None

    def __post_init__(self) -> None:
        self.begun_s = self.process.network.now_s
        deadline_s = None if self.deadline_s is None else self.process.now_s + self.deadline_s
        router, now_s = self.process.node.agents, self.process.now_s
        self._way = CallRoute(router, self.key, self.chain, deadline_s, DISCOVERY_TIMEOUT_S, began_s=now_s)
        if self.deadline_s is not None:
            self.process.after(self.deadline_s, self._expire)

    def __str__(self) -> str:
        return f"call {self.message_id} of {self.key}"

    @property
    def is_open(self) -> bool:
        return not self.outcomes and not self.cancelled

    # -- the way -----------------------------------------------------------------------------------------------

    def advance(self) -> None:
        """Send to the next node, if that is known."""
        if not self.is_open or self._exchange is not None or self._handler is not None:
            return
        process = self.process
        step = self._way.next(process.now_s)
        if isinstance(step, End):
            self.end(e.CallFailure.DEADLINE if step is End.LATE else e.CallFailure.UNDELIVERABLE, process.network.now_s)
        elif isinstance(step, RouteWait):
            process.after(min(max(step.until_s - process.now_s, 0.0), LOOK_S), self.advance)
        elif step == process.node_id:
            self._handle()
        elif not process.node.can_send(step, window_of(0, self.chain)):
            process.after(LOOK_S, self.advance)
        else:
            self._ask(step)

    def _ask(self, target: NodeId) -> None:
        node = self.process.node
        self.tries += 1
        call_id = node.pending.next_id()
        left_s = None if self.deadline_s is None else max(self._way.deadline_s - self.process.now_s, 0.0)
        frame = f.Request(
            call_id, self.key, self.message_id, None, "Text", "text",
            None if left_s is None else math.ceil(left_s * 1_000), self._way.hops, None, self.text.encode(),
            self.chain, self.losses,
        )  # fmt: skip
        self._exchange = call_id
        deadline_s = None if left_s is None else self.process.now_s + left_s
        if not node.call(target, frame, Exchange(self, target), deadline_s, self.process.now_s):
            self.answered(target, e.CallFailure.UNDELIVERABLE)

    def _handle(self) -> None:
        """The agent is local, and has admitted the call."""
        process = self.process
        self.tries += 1
        number = process.node.pending.next_id()
        waits = RunningHandler(process.node.agents.chains, self.key, self.chain)
        now_s = process.network.now_s
        self._handler = Handler(
            process.node_id, number, self.key, self.message_id, self.text, now_s, waits, self.losses
        )
        process.handle_own(self, self._handler)

    # -- outcomes ----------------------------------------------------------------------------------------------

    def answered(self, by: NodeId, outcome: f.Reply | f.Error | e.CallFailure) -> None:
        """An exchange has ended."""
        self._exchange = None
        if not self.is_open:
            return
        if self._way.should_retry(by, outcome, self.process.now_s):
            self.advance()
        else:
            self.end(outcome, self.process.network.now_s)

    def end(self, outcome: f.Reply | f.Error | e.CallFailure, now_s: float) -> None:
        """The call is over."""
        self.outcomes.append(outcome)
        self.ended_s = now_s
        self.process.network.note(f"{self.process.name} {self} is over: {name_of(outcome)}")
        if self.then is not None:
            self.then()

    def _expire(self) -> None:
        if self.is_open and self._exchange is None:  # otherwise the node reports it
            self.end(e.CallFailure.DEADLINE, self.process.network.now_s)

    def cancel(self) -> None:
        """Abandon the call."""
        if self.is_open:
            self.cancelled = True
            self.ended_s = self.process.network.now_s
            if self._exchange is not None:
                self.process.node.cancel(self._exchange)
            if self._handler is not None:
                self.process.cancel_own(self._handler)


@dataclass(eq=False)
class Exchange:
    """One attempt of a call, at one node."""

    call: AgentCall
    target: NodeId

    def __str__(self) -> str:
        return str(self.call)

    def end(self, outcome: f.Reply | f.Error | e.CallFailure, now_s: float) -> None:
        """See CallEnded."""
        self.call.answered(self.target, outcome)
