"""Processes that can dial but cannot be dialled: behind NAT, or without endpoints (SPEC.md section 6.4)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations

import pytest

from tests.simulation.network import Network
from tests.simulation.process import Process, converged, start
from tests.simulation.routes import deaths
from zmqagents.protocol.liveness.evidence import DISCONNECTED_AFTER_S
from zmqagents.protocol.liveness.failure_detector import CHECK_S, PING_EVERY_S, MemberState
from zmqagents.protocol.liveness.suspicion import RESPOND_WITHIN_S
from zmqagents.protocol.wire import frames as f

OUTSIDE = ("o", "p", "q")
DEATH_KNOWN_S = 5.0
KILLED_KNOWN_S = PING_EVERY_S + DISCONNECTED_AFTER_S + CHECK_S + RESPOND_WITHIN_S
"""No timeout of ZMTP is waited for: the next PING finds no connection any more, and no other is made."""


def behind_nat(network: Network, *inside: str, outside: Sequence[str] = OUTSIDE) -> dict[str, Process]:
    """Processes outside, and some inside; all have the first one, ``o``, as their seed, and know one another."""
    network.hide(*inside)
    processes = {name: Process(network, name) for name in (*outside, *inside)}
    for process in list(processes.values())[1:]:
        process.seed("o")
    network.run_until(lambda: converged(list(processes.values())))
    return processes


def test_outside_nodes_soon_have_a_path_inside_though_they_cannot_dial_it() -> None:
    network = Network()
    processes = behind_nat(network, "i", "j")
    network.run_until(
        lambda: (
            all(
                processes[outside].node._state.peers[processes[inside].node_id].path is not None
                for outside in OUTSIDE
                for inside in "ij"
                if processes[inside].node_id in processes[outside].node._state.peers
            )
            and all(processes["i"].node_id in processes[name].node._state.peers for name in OUTSIDE)
        ),
        within_s=3.0,
    )
    calls = [one.call(other) for one in processes.values() for other in processes.values() if one is not other]
    network.run_until(lambda: all(isinstance(call.outcome, f.Reply) for call in calls), within_s=1.0)


def test_newcomer_on_a_poor_link_is_vouched_for_by_its_seed() -> None:
    """The others have many links, and would hardly ask the only member that has one with it."""
    network = Network()
    members = start(network, *"abcdefghijkl")
    for one, other in combinations(members, 2):
        one.call(other)
    network.run(1.0)
    network.hide("laptop")
    network.move_away("laptop", 0.42)
    laptop = Process(network, "laptop")
    laptop.seed("a")
    network.run_until(lambda: members[0].knows(laptop))
    for _ in range(2):
        network.pause("laptop", 2.0)
        network.run(3.5)
    assert deaths(members) == []


def test_first_call_from_outside_is_answered() -> None:
    network = Network()
    processes = behind_nat(network, "i")
    call = processes["q"].call(processes["i"])
    network.run_until(lambda: isinstance(call.outcome, f.Reply), within_s=3.0)


def test_nobody_is_declared_dead_or_unreachable_during_a_long_idle_period() -> None:
    network = Network()
    processes = behind_nat(network, "i", "j")
    network.run(10.0)
    for _ in range(120):
        network.run(0.5)
        assert converged(list(processes.values()))
        for one in processes.values():
            for other in processes.values():
                if one is not other:
                    standing = one.node._lost.detector.standing(other.node_id, network.now_s)
                    assert standing in (MemberState.UP, MemberState.BUSY)


@pytest.mark.parametrize("how", ["killed", "cut off", "frozen"])
def test_death_behind_nat_is_detected_outside_in_under_5_s(how: str) -> None:
    network = Network()
    processes = behind_nat(network, "i")  # alone there: nobody who could dial it knows sooner
    network.run(10.0)
    gone = processes.pop("i")
    if how == "killed":
        gone.kill()
    elif how == "frozen":
        gone.suspend(60.0)
    else:
        for name in processes:
            network.cut("i", name)
    network.run_until(lambda: all(one.lost(gone) for one in processes.values()), within_s=DEATH_KNOWN_S)
    assert converged(list(processes.values()))


@pytest.mark.parametrize("outside", [OUTSIDE, "o"], ids=["by three", "by one"])
@pytest.mark.parametrize("rest_s", [1.0, 10.0])
def test_kill_behind_nat_is_detected_by_a_ping_that_finds_no_connection(rest_s: float, outside: Sequence[str]) -> None:
    network = Network()
    processes = behind_nat(network, "i", outside=outside)
    network.run(rest_s)  # after 1 s, the dials that nobody answers tell nothing yet: only that connection does
    gone = processes.pop("i")
    gone.kill()
    network.run_until(lambda: all(one.lost(gone) for one in processes.values()), within_s=KILLED_KNOWN_S)


def test_brief_loss_of_the_nat_table_declares_nobody_dead() -> None:
    network = Network()
    processes = behind_nat(network, "i", "j")
    network.run(10.0)
    for _ in range(5):
        for outside in OUTSIDE:
            for inside in "ij":
                network.blip(outside, inside)
        network.run(3.0)
        assert converged(list(processes.values()))
    assert not any(one.lost(other) for one in processes.values() for other in processes.values())


def test_record_change_behind_nat_propagates_outside() -> None:
    network = Network()
    processes = behind_nat(network, "i")
    network.run(5.0)
    processes["i"].change_record(["painter"])
    network.run_until(
        lambda: all(
            "painter" in record.types
            for name in OUTSIDE
            if (record := processes[name].node.membership.get(processes["i"].node_id)) is not None
        ),
        within_s=0.1,
    )


class TestMemberWithoutEndpoints:
    @staticmethod
    def meet(network: Network) -> tuple[list[Process], Process]:
        """Three processes, and one without endpoints that has dialled the first of them alone."""
        processes = [Process(network, name) for name in OUTSIDE]
        guest = Process(network, "guest", listens=False)
        for process in (*processes[1:], guest):
            process.seed("o")
        network.run_until(lambda: converged([*processes, guest]))
        return processes, guest

    @pytest.mark.parametrize("rest_s", [0.0, 10.0])
    def test_undiallable_node_is_called_by_all(self, rest_s: float) -> None:
        network = Network()
        processes, guest = self.meet(network)
        network.run(rest_s)
        calls = [process.call(guest) for process in processes]
        network.run_until(lambda: all(isinstance(call.outcome, f.Reply) for call in calls), within_s=3.0)

    @pytest.mark.parametrize("rest_s", [0.0, 1.0, 10.0])
    def test_killed_undiallable_node_is_declared_dead_by_all(self, rest_s: float) -> None:
        network = Network()
        processes, guest = self.meet(network)
        network.run(rest_s)
        guest.kill()
        network.run_until(lambda: all(one.lost(guest) for one in processes), within_s=DEATH_KNOWN_S)
        assert converged(processes)

    def test_undiallable_node_stays_a_member_during_a_long_idle_period(self) -> None:
        network = Network()
        processes, guest = self.meet(network)
        version = guest.node.record.version
        for _ in range(120):
            network.run(0.5)
            assert converged([*processes, guest])
        assert guest.node.record.version == version, "nobody took it for dead"

    def test_call_ends_though_its_target_died_with_its_only_connected_peer(self) -> None:
        network = Network()
        processes, guest = self.meet(network)
        network.run(0.1)
        guest.kill()
        processes[0].kill()
        call = processes[1].call(guest)
        network.run_until(lambda: bool(call.outcomes) and processes[1].lost(guest), within_s=2 * DEATH_KNOWN_S)
