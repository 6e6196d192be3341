"""The application of a simulated process: agents that handle, count and migrate, and a log of all that."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import astuple

from tests.simulation.clocks import Clock
from tests.simulation.network import Callback, Network
from tests.simulation.shell import Shell
from tests.unit.protocol.builders import reply
from zmqagents.protocol import effects as e
from zmqagents.protocol.link.events import PendingAck
from zmqagents.protocol.members.membership import MemberChange
from zmqagents.protocol.state import NodeLimits
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.context import RunningHandler

SLOW, STUCK = "slow", "stuck"
"""Texts with this prefix are handled for up to SLOW_S, or until they are cancelled or time out."""
SLOW_S = 0.6
NESTING = "nesting"
"""A handler of a text that begins so calls the first agent that the text names, with the rest of it, after LATE_S at
most; so an agent that is named again is called back."""
LATE_S = 2.0
FETCH = "fetch"
"""A call of this text and a number is answered with so many bytes."""
READ = "read"
"""A call of this text changes nothing."""
MEETING = "meeting"
"""A call of this text is answered when the agent gets another call."""
SAVE_S = 0.02  # an agent's state is saved or loaded within this


class Seen(NamedTuple):
    """A membership change that the node reported, and the version at which the member was declared dead, if so."""

    at_s: float
    change: MemberChange
    tombstone_version: int | None


class Hearing(NamedTuple):
    """An agent here began to handle an event."""

    at_s: float
    key: AgentKey
    message_id: str


@dataclass(eq=False)
class Handler:
    """A call being handled. ``call_id`` is that of its peer; ``peer`` is our own node for a call of this process."""

    peer: NodeId
    call_id: int
    key: AgentKey
    message_id: str
    text: str
    since_s: float
    waits: RunningHandler
    """Knows the chain of the calls that it makes."""
    losses: int = 0
    """How many processes may have handled the call before."""
    ended: bool = False


class Application(Shell):
    """Serves what comes in after ``handler_s`` at most (None: never)."""

    def __init__(
        self,
        network: Network,
        name: str,
        place: str,
        record: Record,
        limits: NodeLimits | None,
        clock: Clock,
        *,
        handler_s: float | None,
    ) -> None:
        super().__init__(network, name, place, record, limits, clock)
        self.handler_s = handler_s
        self.agents: dict[AgentKey, int] = {}
        """The local instances and their state: how many messages each has started to handle, across migrations."""
        self.executed: Counter[tuple[NodeId, int]] = Counter()
        """Calls that came in, by caller and number."""
        self.ran: list[tuple[AgentKey, str]] = []
        """Calls whose handlers began: agents and message ids."""
        self.running: dict[tuple[NodeId, int], Handler] = {}
        self.cancelled: list[tuple[NodeId, int]] = []
        self.heard: list[tuple[NodeId, str]] = []
        """Events that came in: from whom, and their message ids."""
        self.hearings: list[Hearing] = []
        self.listening: set[tuple[AgentKey, str, PendingAck | None]] = set()
        """Handlers of events that have not ended: agent, message id and pending_ack."""
        self.dead: list[tuple[AgentKey, str]] = []
        """Events that this node gave up: recipients and message ids."""
        self.evicted: list[e.Evicted] = []
        self.unreachable: list[tuple[float, e.PeerUnreachable]] = []
        self.refusals: list[e.PeerRefused] = []
        self.strays: list[e.MessageRejected] = []
        self.forwarders_lost: list[e.ForwarderLost] = []
        self.serving_ended: list[int] = []
        self.seen: list[Seen] = []

    @property
    def instances(self) -> Collection[AgentKey]:
        """The local agents."""
        return self.agents.keys()

    def apply(self, effect: e.Effect) -> None:
        self.network.note(f"{self.name} {describe(effect, self.network.names)}")
        if isinstance(effect, e.Incoming):
            self._serve(effect)
        elif isinstance(effect, e.CallEnded):
            effect.token.end(effect.outcome, self.network.now_s)
        elif isinstance(effect, e.CallersLost):
            for handler in effect.tokens:
                if handler is not None:
                    self.serving_ended.append(handler.call_id)
                    self._finish(handler, f.Error(handler.call_id, f.ErrorCode.CANCELLED, "", "", b""))
        elif isinstance(effect, e.EventDeadLettered):
            self.dead += [(key, effect.event.message_id) for key in effect.event.recipients]
        elif isinstance(effect, e.SaveForMigration):
            self.pack(effect.agent)
        elif isinstance(effect, e.Evicted):
            self.agents.pop(effect.agent, None)
            self.evicted.append(effect)
        elif isinstance(effect, e.MemberChanged):
            tombstone_version = self.node.membership.tombstone_version(effect.change.record.node_id)
            self.seen.append(Seen(self.network.now_s, effect.change, tombstone_version))
        else:
            self._log(effect)

    def _log(self, effect: e.Effect) -> None:
        if isinstance(effect, e.PeerUnreachable):
            self.unreachable.append((self.network.now_s, effect))
        elif isinstance(effect, e.PeerRefused):
            self.refusals.append(effect)
        elif isinstance(effect, e.MessageRejected):
            self.strays.append(effect)
        elif isinstance(effect, e.ForwarderLost):
            self.forwarders_lost.append(effect)

    def _serve(self, incoming: e.Incoming) -> None:
        peer, frame = incoming.peer, incoming.frame
        if isinstance(frame, f.Request):
            self.executed[peer, frame.call_id] += 1
            text = bytes(frame.payload).decode()
            waits = RunningHandler(self.node.agents.chains, frame.agent, frame.chain)
            now_s = self.network.now_s
            handler = Handler(peer, frame.call_id, frame.agent, frame.message_id, text, now_s, waits, frame.losses)
            if not self.node.served.attach(peer, frame.call_id, handler):
                self.node.respond(peer, f.Error(frame.call_id, f.ErrorCode.CANCELLED, "", "", b""))
                return
            timeout_s = None if frame.timeout_ms is None else frame.timeout_ms / 1_000
            self.handle(handler, timeout_s)
        elif isinstance(frame, f.Cancel):
            self.cancelled.append((peer, frame.call_id))
            cancelled = self.running.get((peer, frame.call_id))
            if cancelled is not None:
                self._finish(cancelled, f.Error(frame.call_id, f.ErrorCode.CANCELLED, "", "", b""))
        elif isinstance(frame, f.Event):
            self._hear(peer, incoming.pending_ack, frame)
        else:
            self._operate(peer, frame)

    # -- calls -------------------------------------------------------------------------------------------------

    def handle(self, handler: Handler, timeout_s: float | None) -> None:
        """Begin to handle a call."""
        self.running[handler.peer, handler.call_id] = handler
        self.work(handler)
        if timeout_s is not None:
            late = f.Error(handler.call_id, f.ErrorCode.DEADLINE, "", "", b"")
            self._after(timeout_s, lambda: self._finish(handler, late))

    def work(self, handler: Handler) -> None:
        """Let the agent do what the call asks for."""
        for other in [one for one in self.running.values() if one.key == handler.key and one.text == MEETING]:
            if other is not handler:
                self.worked(other, reply(other.call_id, f"{self.name} {MEETING}"))
        self.ran.append((handler.key, handler.message_id))
        self.agents[handler.key] = self.agents.get(handler.key, 0) + 1
        answer = reply(handler.call_id, response_to(handler.text, self.name))
        if handler.text.startswith(NESTING):
            late_s = self.network.random.uniform(0, LATE_S)
            self.network.after(late_s, lambda: self.do(lambda: self.nest(handler, answer)))
        elif handler.text != MEETING:
            self._after_handling(handler.text, lambda: self.worked(handler, answer))

    def worked(self, handler: Handler, answer: f.Reply | f.Error) -> None:
        """The agent has done what the call asks for."""
        self._finish(handler, answer)

    def nest(self, handler: Handler, answer: f.Reply | f.Error) -> None:
        """Make the call that the text asks for; the handler ends with it."""
        raise NotImplementedError

    def _finish(self, handler: Handler, answer: f.Reply | f.Error) -> None:
        if not handler.ended:
            handler.ended = True
            handler.waits.end()
            self.running.pop((handler.peer, handler.call_id), None)
            self.handled(handler, answer)

    def handled(self, handler: Handler, answer: f.Reply | f.Error) -> None:
        """A handler has ended."""
        self.node.respond(handler.peer, answer)

    def _after_handling(self, text: str, callback: Callback) -> None:
        if self.handler_s is not None and not text.startswith(STUCK):
            self._after(SLOW_S if text.startswith(SLOW) else 2 * self.handler_s, callback)

    def _after(self, longest_s: float, callback: Callback) -> None:
        exact = longest_s if longest_s > SLOW_S else self.network.random.uniform(0, longest_s)
        self.network.after(exact, lambda: self.do(callback))

    # -- events ------------------------------------------------------------------------------------------------

    def _hear(self, peer: NodeId, pending_ack: PendingAck | None, event: f.Event) -> None:
        self.heard.append((peer, event.message_id))
        for key in event.recipients:
            self.hearings.append(Hearing(self.network.now_s, key, event.message_id))
            self.agents[key] = self.agents.get(key, 0) + 1
            hearing = key, event.message_id, pending_ack
            self.listening.add(hearing)
            self._after_handling(event.message_id, lambda hearing=hearing: self._heard(peer, hearing))  # type: ignore[misc]

    def _heard(self, peer: NodeId, hearing: tuple[AgentKey, str, PendingAck | None]) -> None:
        if hearing in self.listening:
            self.listening.remove(hearing)
            key, _, pending_ack = hearing
            self.node.event_done(peer, pending_ack, key)

    def cut_off(self) -> None:
        """Wait for no handler any longer: the process leaves."""
        for handler in list(self.running.values()):
            self._finish(handler, f.Error(handler.call_id, f.ErrorCode.CANCELLED, "", "", b""))
        for key in sorted(key for key, _, _ in self.listening):  # a set has no order of its own
            self.node.event_cut_off(key)
        self.listening.clear()

    def close(self) -> None:
        """The run is over."""

    # -- moving ------------------------------------------------------------------------------------------------

    def pack(self, key: AgentKey) -> None:
        """Save the agent's state soon, and give it to the node."""
        self._after(SAVE_S, lambda: self.node.agents.packed(key, self._state_of(key)))

    def _state_of(self, key: AgentKey) -> bytes | None:
        count = self.agents.get(key)
        return None if count is None else json.dumps(count).encode()

    def _operate(self, peer: NodeId, frame: f.Agent) -> None:
        def settle_in() -> None:
            self.agents[frame.agent] = json.loads(frame.payload)
            self.node.respond(peer, f.Reply(frame.call_id, "", "application/json", b""))

        self._after(SAVE_S, settle_in)


def response_to(text: str, host: str | None) -> str:
    """What a process responds to a call."""
    return f"{host} {text}".ljust(int(text.split()[1]) if text.startswith(FETCH) else 0)


def describe(effect: e.Effect, names: Mapping[NodeId, str]) -> str:
    """The effect in a few words, which are the same in every run."""
    if isinstance(effect, e.MemberChanged):
        change = effect.change
        return f"sees {names.get(change.record.node_id)} {change.change.name} v{change.record.version}"
    if isinstance(effect, e.Incoming):
        frame = effect.frame
        what = f"{frame.message_id} for {','.join(frame.recipients)}" if isinstance(frame, f.Event) else frame.call_id
        whom = f" for {frame.agent}" if isinstance(frame, f.Request | f.Agent) else ""
        return f"gets {type(frame).__name__} {what}{whom} of {names.get(effect.peer)}"
    if isinstance(effect, e.CallEnded):
        return f"{effect.token} at {names.get(effect.peer)} ended: {name_of(effect.outcome)}"
    if isinstance(effect, e.CallersLost):
        return f"serves {len(effect.tokens)} calls no more"
    if isinstance(effect, e.EventsAbandoned):
        return f"has {effect.events} unfinished events at {names.get(effect.peer)}, which is lost"
    if isinstance(effect, e.EventDeadLettered):
        return f"gives up {effect.event.message_id} for {','.join(effect.event.recipients)}: {effect.reason}"
    if isinstance(effect, e.Evicted):
        return f"loses {effect.agent} to {names.get(effect.to or b'')} {effect.lost}"
    if isinstance(effect, e.MessageRejected):
        return f"strayed: {names.get(effect.peer or b'')} {effect.code.name} {effect.text}"
    return type(effect).__name__ + "".join(
        f" {names.get(value, '') if isinstance(value, bytes) else value}" for value in astuple(effect)
    )


def name_of(outcome: f.Reply | f.Error | e.CallFailure) -> str:
    """How a call ended, in a word."""
    if isinstance(outcome, e.CallFailure):
        return outcome.name.lower()
    return f.ErrorCode(outcome.code).name.lower() if isinstance(outcome, f.Error) else "reply"
