"""Distant members, and workers that hold the GIL: slow handshakes without an overload (SPEC.md section 6.4)."""

import pytest

from tests.simulation.connections import HEARTBEAT_S, OVERLOADED_HEARTBEAT_S
from tests.simulation.forwarders import Forwarder
from tests.simulation.network import Network
from tests.simulation.process import Process, converged
from zmqagents.protocol.effects import ForwarderLost
from zmqagents.protocol.liveness.overload import CALM_S, RECOVERY_S, SLOW_ENDPOINTS
from zmqagents.protocol.wire.frames import Reply

FROZEN_KNOWN_S = 5.0


def join(network, *names, **settings):
    processes = [Process(network, name, types=["worker"], **settings) for name in names]
    for process in processes:
        if process.name != "seed":
            process.seed("seed")
    return processes


def assert_that_a_frozen_newcomer_is_noticed_in_time(network, servers, others):
    [newcomer] = join(network, "newcomer")
    network.run_until(lambda: converged([*servers, *others, newcomer]))
    network.run(4)
    newcomer.suspend(60)
    network.run_until(lambda: all(server.lost(newcomer) for server in servers), within_s=FROZEN_KNOWN_S)


def overload(process):
    process.node.starved(1, process.now_s)
    for number in range(SLOW_ENDPOINTS):
        process.do(lambda number=number: process.slow_handshake(f"data://{number}"))


def call_through_the_recovery(network, pairs):
    calls = []
    for _ in range(round(CALM_S + RECOVERY_S + 5)):
        calls += [caller.call(callee) for caller, callee in pairs]
        network.run(1)
    network.run_until(lambda: all(call.outcome is not None for call in calls))
    return calls


@pytest.mark.parametrize("is_behind_nat", [False, True])
@pytest.mark.parametrize("round_trip_s", [0.1, 0.35, 0.48])
def test_distant_member_does_not_keep_a_frozen_one_alive(round_trip_s, is_behind_nat):
    network = Network()
    network.move_away("laptop", round_trip_s)
    network.hide(*["laptop"] * is_behind_nat)
    servers, [laptop] = join(network, "seed", "b", "c"), join(network, "laptop")
    network.run(5)
    for server in servers:
        laptop.call(server)
    network.run(5)
    assert_that_a_frozen_newcomer_is_noticed_in_time(network, servers, [laptop])


def test_workers_that_hold_the_gil_do_not_keep_a_frozen_member_alive():
    network = Network()
    servers = join(network, "seed", "b")
    network.run(2)
    workers = join(network, *(f"loader{number}" for number in range(5)))
    network.run_until(lambda: servers[0].node.membership.live_count > len(servers))
    for worker in workers:
        worker.hold_gil(3)
    network.run(5)
    assert_that_a_frozen_newcomer_is_noticed_in_time(network, servers, workers)


@pytest.mark.parametrize("is_behind_nat", [False, True])
def test_distant_member_renews_its_connections_without_failing_a_call(is_behind_nat):
    network = Network()
    network.move_away("laptop", 0.45)
    network.hide(*["laptop"] * is_behind_nat)
    servers, [laptop] = join(network, "seed", "b", "c"), join(network, "laptop", handler_s=3)
    overload(laptop)
    network.run(10)
    assert {one.heartbeat_s for one in network.connections if one.dialler is laptop} == {OVERLOADED_HEARTBEAT_S}
    calls = call_through_the_recovery(network, [(server, laptop) for server in servers])
    assert all(isinstance(call.outcome, Reply) for call in calls)
    assert {connection.heartbeat_s for connection in network.connections} == {HEARTBEAT_S}


def test_distant_member_renews_its_forwarder_without_a_warning_or_a_failed_call(monkeypatch):
    network, effects = Network(), []
    network.move_away("laptop", 0.45)
    network.part("laptop", "server", refuses=False)
    forwarder = Forwarder(network, "forwarder")
    laptop, server = (Process(network, name, types=["worker"], handler_s=3) for name in ("laptop", "server"))
    monkeypatch.setattr(laptop, "apply", lambda effect, apply=laptop.apply: (effects.append(effect), apply(effect)))
    overload(laptop)
    for process in (laptop, server):
        process.attach(forwarder)
    network.run_until(lambda: converged([laptop, server]))
    calls = call_through_the_recovery(network, [(server, laptop), (laptop, server)])
    assert all(isinstance(call.outcome, Reply) for call in calls)
    assert [effect.is_orderly for effect in effects if isinstance(effect, ForwarderLost)] == [True]
    assert {connection.heartbeat_s for connection in network.connections} == {HEARTBEAT_S}
