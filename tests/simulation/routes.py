"""Small clusters in which a laptop meets servers in one of three ways."""

import pytest

from tests.simulation.forwarders import Forwarder
from tests.simulation.network import Network
from tests.simulation.process import Process, converged
from zmqagents.protocol.members.membership import MemberEvent
from zmqagents.protocol.wire.frames import Reply

ROUTES = ["direct", "nat", "forwarder"]
JOINED_WITHIN_S = 60.0  # on the poorest link


class Site:
    """Servers on one LAN, and the members that join them.

    On the route "direct", all can dial each other. Nobody can dial a newcomer on "nat". On "forwarder", it can dial
    only a forwarder on the servers' LAN, and "sealed" is the same with seals.
    """

    def __init__(self, route, *, servers=1, seed=0):
        self.route = route
        self.network = Network(seed)
        self.members = []
        self._remote = []
        self.forwarder = Forwarder(self.network, "forwarder") if route in {"forwarder", "sealed"} else None
        if route == "sealed":
            seal(self.network)
        self.servers = []
        for letter in "abcdefgh"[:servers]:
            self.add_server(f"server-{letter}")

    def add_server(self, name):
        """Start a member on the servers' LAN."""
        if self.forwarder is not None:
            for other in self._remote:
                self.network.part(name, other, refuses=False)
        self.servers.append(self._start(name))

    def add(self, name):
        """Start a member that comes by the site's route."""
        self._remote.append(name)
        if self.route == "nat":
            self.network.hide(*self._remote)
        if self.forwarder is not None:
            for member in self.members:
                self.network.part(name, member.place, refuses=False)
        return self._start(name)

    def _start(self, name):
        process = Process(self.network, name, types=["worker"])
        if self.forwarder is not None:
            process.attach(self.forwarder)
        elif self.members:
            process.seed(self.members[0].place)
        self.members.append(process)
        return process

    def settle(self, seconds=10.0):
        """Wait until all know each other, and then so much longer."""
        self.network.run_until(lambda: converged(self.members), within_s=JOINED_WITHIN_S)
        self.network.run(seconds)


def seal(network):
    """Have the processes that start from now on use seals, and drop stale ones. Skip the test without the extra."""
    network.sealing = pytest.importorskip("tests.simulation.seals", exc_type=ImportError).Sealing(network)
    network.sealing.expects_refusals = True


def deaths(processes):
    """Return who has declared whom dead, as pairs of names."""
    return [
        (process.name, change.record.instance_id)
        for process in processes
        for _, change, _ in process.seen
        if change.change is MemberEvent.DIED
    ]


def failures(calls):
    """Return the outcomes that are no response, with None for a call that is still open."""
    return [call.outcome for call in calls if not isinstance(call.outcome, Reply)]
