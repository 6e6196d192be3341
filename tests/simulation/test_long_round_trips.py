"""Members whose connections take longer than the 5 s that are allowed by default (SPEC.md section 6.4)."""

from dataclasses import replace

import pytest

from tests.simulation.network import Network
from tests.simulation.process import Process, converged
from tests.simulation.world import LIMITS
from zmqagents.protocol.wire.frames import Reply


@pytest.mark.parametrize(("stretch", "is_kept"), [(1, False), (4, True)])
def test_call_outlasts_a_slow_first_connection_only_with_stretched_limits(monkeypatch, stretch, is_kept):
    monkeypatch.setattr("tests.simulation.connections.HANDSHAKE_S", 7.0)
    network, limits = Network(), replace(LIMITS, stretch=stretch)
    processes = [Process(network, name, limits=limits) for name in ("seed", "left", "right")]
    for process in processes[1:]:
        process.seed("seed")
    network.run_until(lambda: converged(processes))
    _, left, right = processes
    calls = [left.call(right), right.call(left)]
    network.run(30)
    assert all(isinstance(call.outcome, Reply) for call in calls) == is_kept
