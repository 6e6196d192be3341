"""A simulated forwarder: a ``Relay`` at a port, and a shell as thin as the real one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import StrEnum

from tests.simulation.connections import LOSS_SEEN_AFTER_S, Connection
from tests.simulation.network import Network
from tests.simulation.program import Program
from tests.simulation.shell import answer
from zmqagents.protocol.relay.relay import Relay
from zmqagents.protocol.wire.frames import Part
from zmqagents.protocol.wire.ids import NodeId, make_node_id


class Forwarder(Program):
    """The process ``name``, which listens at ``place``; each incarnation has its own id."""

    def __init__(
        self, network: Network, name: str, *, place: str | None = None, cluster: str = "default", identity: bytes = b""
    ) -> None:
        super().__init__(network, name, place or name, make_node_id(identity or name.encode().rjust(16, b"f")))
        self.endpoint = f"data://{self.place}"
        self.relay = Relay(self.node_id, cluster, now_s=network.now_s)
        self._armed_s = float("inf")
        network.listeners[self.endpoint] = self

    def shaken(self, source: NodeId, connection: Connection) -> None:
        self._accepted[source] = connection

    def accept(self, source: NodeId, connection: Connection, parts: list[Part]) -> None:
        if connection.open:
            self._accepted[source] = connection
        self.relay.receive(source, parts, self.network.now_s)

    def hung_up(self) -> None:
        if self.alive:
            self.network.after(LOSS_SEEN_AFTER_S, lambda: self.do(lambda: self.relay.disconnected(self.network.now_s)))

    def drain(self) -> None:
        """The start of SIGTERM: it says goodbye, and keeps relaying for a while."""
        self.do(lambda: self.relay.drain(self.network.now_s))

    def has(self, *nodes: Program) -> bool:
        """Whether these are attached."""
        return all(node.node_id in self.relay.attached for node in nodes)

    def _settle(self) -> None:
        while sends := self.relay.take():
            for node_id, parts in sends:
                connection = self._accepted.get(node_id)
                if connection is not None and connection.open:
                    self._pass_on(node_id, connection, parts)
                else:
                    self.relay.unsent(node_id)
                    self.relay.unreachable(node_id, self.network.now_s)
        self.relay.take_events()
        if self.relay.wake_s < self._armed_s:
            at_s = self._armed_s = self.relay.wake_s
            self.network.at(at_s, lambda: self.do(lambda: self._tick(at_s)))

    def _pass_on(self, node_id: NodeId, connection: Connection, parts: list[Part]) -> None:
        answer(connection, parts, sure=parts[0][4:20] == self.node_id)

    def _tick(self, at_s: float) -> None:
        if at_s == self._armed_s:
            self._armed_s = float("inf")
            self.relay.tick(self.network.now_s)


def restarted(forwarder: Forwarder) -> Forwarder:
    """The next incarnation of a forwarder, at the same place."""
    return type(forwarder)(
        forwarder.network,
        f"{forwarder.place}+",
        place=forwarder.place,
        cluster=forwarder.relay.cluster,
        identity=forwarder.network.random.randbytes(16),
    )


class Outage(StrEnum):
    """How processes lose a forwarder."""

    KILLED = "killed"
    STOPPED = "stopped"  # SIGTERM: it says goodbye
    FROZEN = "frozen"  # SIGSTOP
    HUNG = "hung"  # its program blocks, and its sockets live
    VANISHED = "vanished"  # its machine answers nothing until it has booted
    UPLINK = "uplink"  # it is well, but the first process can't reach it


def take_away(
    forwarder: Forwarder, outage: Outage, seconds: float, places: Sequence[str], back: Callable[[Forwarder], None]
) -> None:
    """Begin an outage for the processes at ``places``. At its end, ``back`` gets the forwarder that runs then."""
    network = forwarder.network
    unplugged = {Outage.VANISHED: places, Outage.UPLINK: places[:1]}.get(outage, ())
    for place in unplugged:
        network.cut(place, forwarder.place)
    if outage is Outage.STOPPED:
        forwarder.drain()
        network.after(min(seconds / 2, 1.0), forwarder.kill)
    elif outage is Outage.FROZEN:
        forwarder.suspend(seconds)
    elif outage is Outage.HUNG:
        forwarder.freeze(seconds)
    elif outage is not Outage.UPLINK:
        forwarder.kill()

    def end() -> None:
        for place in unplugged:
            network.mend(place, forwarder.place)
        back(forwarder if forwarder.alive else restarted(forwarder))

    network.after(seconds, end)
