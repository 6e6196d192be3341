"""Connections modelled on libzmq's over TCP: ordered, losing messages in flight when they break, and redialled.

A cut, a pause, a lost packet or a suspended process delays messages in flight, as TCP does. They arrive if the fault
ends before ZMTP times out, and are otherwise lost with the connection. Both ends learn of that at once. What a
forwarder might add is random, and a property of the network: lost, duplicated or late envelopes.

A connection keeps the heartbeat that its dialler had at the time. Its handshake is that of a cluster with a key.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Sized
from typing import TYPE_CHECKING, Protocol, TypeAlias

from tests.simulation.heartbeats import Heartbeat
from tests.simulation.links import HANDSHAKE_PACKETS
from zmqagents.config import DEFAULT_ZMTP_HEARTBEAT_S, DEFAULT_ZMTP_TIMEOUT_S
from zmqagents.protocol.wire.ids import NodeId

if TYPE_CHECKING:
    from tests.simulation.network import Network

FIRST_DIAL_WAIT_S = 0.05
LAST_DIAL_WAIT_S = 1.0
HEARTBEAT_S = DEFAULT_ZMTP_HEARTBEAT_S
ZMTP_TIMEOUT_S = HEARTBEAT_S + DEFAULT_ZMTP_TIMEOUT_S  # the longest silence
LOSS_SEEN_AFTER_S = 0.002
HANDSHAKE_S = 0.003
HANDSHAKE_LIMIT_S = 12.0
SLOW_HANDSHAKE_S = 1.0
LATE_S = 0.3  # how much later than its successors an envelope may come that is out of order, or a copy

Callback: TypeAlias = Callable[[], None]


class Host(Protocol):
    """What the network knows of a process."""

    name: str
    place: str
    """The machine and port, shared with the process's next incarnation. Faults are between names or places."""
    node_id: NodeId
    alive: bool
    suspended: bool
    heartbeat_s: float
    """That of the connections that it dials now."""
    admits_from_s: float
    """Until then it holds the GIL, and completes no handshake."""

    def do(self, callback: Callback) -> None:
        """Run an input of the process, at once or when its program gets to it."""

    def shaken(self, source: NodeId, connection: Connection) -> None:
        """A connection that ``source`` has dialled is complete; its program need not know yet."""

    def hung_up(self) -> None:
        """A connection that somebody else had dialled has ended."""


class DialEvents(Protocol):
    """Receives the status of a dial."""

    def up(self) -> None: ...

    def down(self) -> None: ...

    def refused(self) -> None: ...


class Connection:
    """One connection between two processes; two queues that keep order."""

    def __init__(self, network: Network, dialler: Host, listener: Host, dial: Dial) -> None:
        self.dialler = dialler
        self.listener = listener
        self.dial = dial
        self.open = True
        self.heartbeat_s = dial.heartbeat_s
        self._network = network
        self._base_s = network.random.uniform(0, network.base_s) if network.base_s else 0.0
        self._last_s = {dialler.name: 0.0, listener.name: 0.0}
        self._held: list[tuple[Host, Callback]] = []
        self.crossing = network.crossing_of(self)
        """None unless one end is behind a slow link."""
        self.heartbeat = Heartbeat(network, self)

    def other_than(self, end: Host) -> Host:
        return self.dialler if end is self.listener else self.listener

    def send(self, to: Host, parts: Sequence[Sized], arrive: Callback, *, sure: bool = False) -> None:
        """Have ``arrive`` run at ``to`` after a delay, unless the connection breaks before, or by chance.

        What a forwarder and a node say to each other is ``sure``; what is relayed may not fit in its queues.
        """

        def write() -> None:
            if self.crossing is not None:
                for part in parts[:-1]:
                    self.signal(to, len(part))
            self._cross(to, len(parts[-1]), lambda: self._travel(to, lambda: to.do(arrive), sure=sure))

        self._network.when_free(self.other_than(to), write)

    def signal(self, to: Host, size_bytes: int, arrive: Callback = lambda: None) -> None:
        """Write what only libzmq sees: a PING, a PONG, or a part that is not the last of its message."""

        def travel() -> None:
            at_s = self._last_s[to.name] = self._arrival_s(to, 0.0)
            self._schedule(to, arrive, at_s)

        self._cross(to, size_bytes, travel)

    def _cross(self, to: Host, size_bytes: int, then: Callback) -> None:
        if self.crossing is None:
            then()
        else:
            self.crossing.carry(to, size_bytes, then)

    def _arrival_s(self, to: Host, jitter_s: float) -> float:
        """When a packet arrives that is sent now. It waits for those before it."""
        network = self._network
        takes_s = self._base_s + jitter_s + network.transit_s(self.dialler, self.listener)
        return max(network.now_s + takes_s, self._last_s[to.name])

    def _travel(self, to: Host, arrive: Callback, *, sure: bool) -> None:
        network = self._network
        at_s = self._arrival_s(to, network.delay_s())
        if self.dial.kind == "gossip":
            if network.happens("gossip-loss", network.gossip_loss):
                return
        elif network.is_rough and not sure:
            if network.happens("dup", network.duplication):
                self._schedule(to, arrive, at_s + network.random.uniform(0, LATE_S))
            if network.happens("loss", network.loss):
                return
            if network.happens("reorder", network.reordering):
                self._schedule(to, arrive, at_s + network.random.uniform(0, LATE_S))
                return
        self._last_s[to.name] = at_s
        self._schedule(to, arrive, at_s)

    def _schedule(self, to: Host, arrive: Callback, at_s: float) -> None:
        network = self._network
        network.at(at_s, lambda: network.when_free(to, lambda: self._arrive(to, arrive)))

    def _arrive(self, to: Host, arrive: Callback) -> None:
        if not self.open or not to.alive:
            return
        if self._held_up(to):
            self._held.append((to, arrive))
            return
        self.heartbeat.heard(to)
        arrive()

    def _held_up(self, to: Host) -> bool:
        network, source = self._network, self.other_than(to)
        return to.suspended or network.is_blocked(source, to) or network.is_paused(source, to)

    def release(self) -> None:
        """A fault has ended: deliver, in order, what it delayed and nothing else delays."""
        held, self._held = self._held, []
        for to, arrive in held:
            self._arrive(to, arrive)

    def close(self) -> None:
        """End it; the dialler sees the loss and dials again."""
        if self.open:
            self.open = False
            self._held.clear()
            self.dial.lost()
            self.listener.hung_up()


class Handshake:
    """One attempt to connect. Its packets go to and fro, and each end computes its keys once."""

    def __init__(
        self, network: Network, dial: Dial, listener: Host, *, finish: Callable[[Host, bool], None], fail: Callback
    ) -> None:
        self._network = network
        self._dial = dial
        self._listener = listener
        self._finish = finish
        self._fail = fail
        self._began_s = network.now_s
        self._packets = 0
        self._is_over = False
        network.after(max(HANDSHAKE_S + network.delay_s(), listener.admits_from_s - network.now_s), self._send)
        network.after(HANDSHAKE_LIMIT_S, self._expire)

    def _send(self) -> None:
        network = self._network
        if self._is_over or self._dial.closed:
            return
        if self._packets == HANDSHAKE_PACKETS:
            self._is_over = True
            self._finish(self._listener, network.now_s - self._began_s > SLOW_HANDSHAKE_S)
            return
        self._packets += 1
        takes_s = network.transit_s(self._dial.owner, self._listener, is_syn=self._packets <= 2)
        network.after(takes_s, self._receive)

    def _receive(self) -> None:
        processor = self._network.processor
        if processor is not None and self._packets >= HANDSHAKE_PACKETS - 1:
            processor.shake_hands(self._listener if self._packets % 2 else self._dial.owner, self._send)
        else:
            self._send()

    def _expire(self) -> None:
        if not self._is_over:
            self._is_over = True
            self._fail()


class Dial:
    """One endpoint being dialled for good, until it is closed."""

    def __init__(self, network: Network, owner: Host, endpoint: str, events: DialEvents) -> None:
        self.owner = owner
        self.endpoint = endpoint
        self.kind = endpoint.partition(":")[0]
        """The scheme of the endpoint: data or gossip."""
        self.connection: Connection | None = None
        self.closed = False
        self.heartbeat_s = owner.heartbeat_s
        """That of its latest attempt."""
        self._network = network
        self._events = events
        self._wait_s = FIRST_DIAL_WAIT_S
        network.after(network.delay_s(), self._attempt)

    @property
    def is_up(self) -> bool:
        """Whether something sent now has a chance to arrive."""
        return self.connection is not None and self.connection.open and not self.closed

    def _attempt(self) -> None:
        if self.closed or not self.owner.alive:
            return
        network = self._network
        listener = network.listeners.get(self.endpoint)
        if (
            self.owner.suspended
            or network.is_hidden(self.endpoint, self.owner)
            or (listener is not None and network.is_silent(self.owner, listener))
        ):
            network.after(LAST_DIAL_WAIT_S, self._attempt)
        elif listener is None or network.is_walled(self.owner, listener):
            self._tell(self._events.refused)
            self._again()
        else:
            self._begin_handshake(listener, self._shake_hands)

    def _begin_handshake(self, listener: Host, finish: Callable[[Host, bool], None]) -> None:
        """Call ``finish`` at its end, with whether it was slow; or dial again if it takes too long."""
        self.heartbeat_s = self.owner.heartbeat_s
        Handshake(self._network, self, listener, finish=finish, fail=self._again)

    def _shake_hands(self, listener: Host, is_slow: bool) -> None:
        if self.closed or not self.owner.alive:
            return
        network = self._network
        hindered = network.is_silent(self.owner, listener) or network.is_walled(self.owner, listener)
        if hindered or network.listeners.get(self.endpoint) is not listener:
            self._attempt()
            return
        network.slow_handshakes += is_slow
        network.hand_over(self)
        self._connect(listener)

    def _connect(self, listener: Host) -> None:
        network = self._network
        self.connection = Connection(network, self.owner, listener, self)
        network.connections.append(self.connection)
        self._wait_s = FIRST_DIAL_WAIT_S
        listener.shaken(self.owner.node_id, self.connection)
        self._tell(self._events.up)

    def lost(self) -> None:
        """The connection broke."""
        self._network.connections = [one for one in self._network.connections if one is not self.connection]
        if not self.closed and self.owner.alive:
            self._network.after(LOSS_SEEN_AFTER_S, lambda: self._tell(self._events.down))
            self._again()

    def _again(self) -> None:
        self._network.after(self._wait_s, self._attempt)
        self._wait_s = min(2 * self._wait_s, LAST_DIAL_WAIT_S)

    def _tell(self, event: Callback) -> None:
        self.owner.do(lambda: None if self.closed else event())

    def close(self) -> None:
        """Dial no more."""
        self.closed = True
        if self.connection is not None:
            self.connection.close()
