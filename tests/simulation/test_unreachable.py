"""Two members that reach a server, but not each other: client isolation, or two NATs (SPEC.md section 6.4)."""

from __future__ import annotations

import pytest

from tests.simulation.clients import DISCOVERY_TIMEOUT_S
from tests.simulation.network import Network
from tests.simulation.process import Process, converged
from tests.simulation.world import LIMITS
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.wire import frames as f

SEND_TIMEOUT_S = LIMITS.reach_wait_s


def server_and_two(how="silent"):
    network = Network()
    if how == "gossip only":
        network.firewall("data://left", "data://right")
    elif how is not None:
        network.part("left", "right", refuses=how == "refused")
    server, left, right = (Process(network, name, types=[name], limits=LIMITS) for name in ("server", "left", "right"))
    for process in (left, right):
        process.seed("server")
    network.run_until(lambda: converged([server, left, right]))
    return network, left, right


@pytest.mark.parametrize("rest_s", [0.0, 60.0])
@pytest.mark.parametrize("how", ["silent", "refused", "gossip only"])
class TestUnreachableMember:
    def test_call_is_reported_once_and_ends_undelivered_after_the_send_timeout(self, how, rest_s):
        network, left, right = server_and_two(how)
        network.run(rest_s)
        call = left.ask("right/a")
        network.run_until(lambda: not call.is_open, within_s=SEND_TIMEOUT_S + 2.0)
        [(reported_s, report)] = left.unreachable
        assert (call.outcomes, right.ran, report.peer) == ([CallFailure.UNDELIVERABLE], [], right.node_id)
        assert call.ended_s - call.begun_s >= SEND_TIMEOUT_S
        assert reported_s - call.begun_s == pytest.approx(DISCOVERY_TIMEOUT_S, abs=0.6)

    def test_event_is_reported_and_becomes_a_dead_letter_after_the_send_timeout(self, how, rest_s):
        network, left, _ = server_and_two(how)
        network.run(rest_s)
        left.tell(["right/a"])
        network.run(SEND_TIMEOUT_S - 0.5)
        assert (left.dead, len(left.unreachable)) == ([], 1)
        network.run_until(lambda: left.dead == [("right/a", "e0@left")], within_s=6.0)


def test_member_that_nothing_waits_for_is_not_reported():
    network, left, _ = server_and_two()
    network.run(60.0)
    assert not left.unreachable


def test_shorter_partition_fails_no_call_and_keeps_the_order_of_events():
    network, left, right = server_and_two(None)
    network.run(5.0)
    network.cut("left", "right")
    network.run(2.0)
    calls = []
    for _ in range(25):
        calls.append(left.ask("right/a"))
        left.tell(["right/a"])
        network.run(1.0)
    network.mend("left", "right")
    network.run_until(lambda: len(right.heard) == 25 and not left.open_calls(), within_s=3.0)
    assert all(isinstance(call.outcomes[0], f.Reply) for call in calls)
    assert [name for _, name in right.heard] == list(left.published)


def test_later_call_has_the_whole_timeout_to_outlast_the_partition():
    network, left, _ = server_and_two(None)
    network.cut("left", "right")
    network.run(2.0)
    first = left.ask("right/a")
    network.run_until(lambda: not first.is_open, within_s=SEND_TIMEOUT_S + 2.0)
    second = left.ask("right/a")
    network.run(10.0)
    network.mend("left", "right")
    network.run_until(lambda: not second.is_open)
    assert isinstance(second.outcomes[0], f.Reply)


def test_waiting_event_reaches_the_next_host_if_the_unreachable_one_dies():
    network, left, right = server_and_two()
    left.tell(["right/a"])
    network.run(20.0)
    right.kill()
    network.run(4.0)
    heir = Process(network, "heir", types=["right"])
    heir.seed("server")
    network.run_until(lambda: heir.heard == [(left.node_id, "e0@left")])


def test_events_for_an_unreachable_member_are_bounded():
    network, left, right = server_and_two()
    network.run(10.0)
    for _ in range(LIMITS.events.window_events + 10):
        left.tell(["right/a"])
    assert (len(left.published), left.node.can_publish(right.node_id)) == (LIMITS.events.window_events, False)
