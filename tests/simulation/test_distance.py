"""The slow handshakes of distant members, or of workers that hold the GIL, delay no failover (SPEC.md section 6.4)."""

import pytest

from tests.simulation.network import Network
from tests.simulation.process import Process, converged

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
