"""Persisted agents, while processes are killed and stopped and the store fails."""

from __future__ import annotations

from collections import Counter
from functools import cache

import pytest

from tests.simulation.application import READ
from tests.simulation.campaign import explain
from tests.simulation.clients import AgentCall
from tests.simulation.faults import PROFILES, STORE
from tests.simulation.network import Network
from tests.simulation.persistence import PersistentProcess
from tests.simulation.process import converged
from tests.simulation.store import SharedStore
from tests.simulation.world import Report, Scenario, run_seed
from zmqagents.protocol.wire import frames as f
from zmqagents.state import Row

RUNS = 4  # of each profile, smaller than those of tools/simulate: 0.6 s of computing each


@cache
def runs(profile: str) -> list[Report]:
    """The reports of some seeds."""
    return [run_seed(Scenario(seed=seed, nodes=4, seconds=5.0, faults=PROFILES[profile])) for seed in range(RUNS)]


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["kept", "kept-moves", "kept-lives", "kept-all"])
def test_no_confirmed_change_is_lost_or_applied_twice(profile: str) -> None:
    failures = [explain(report) for report in runs(profile) if report.violation is not None]
    assert not failures, f"{len(failures)} of {RUNS} runs\n\n" + failures[0]


def test_store_fails_in_every_way() -> None:
    caused = sum((report.faults for report in runs("kept-lives") + runs("kept-all")), Counter[str]())
    assert {kind.value for kind in STORE if not caused[kind.value]} == set()


def start(store: SharedStore, *names: str) -> list[PersistentProcess]:
    """Processes that have found one another and use the store."""
    network = store.network
    processes = [PersistentProcess(store, network, name, types=["worker"]) for name in names]
    for process in processes:
        process.sight(*(other for other in processes if other is not process))
    network.run_until(lambda: converged(processes) and all(one.node.is_synchronised() for one in processes))
    return processes


def answer_of(call: AgentCall) -> str:
    """``process number``: who has answered, and how many messages the agent had handled before."""
    call.process.network.run_until(lambda: not call.is_open, within_s=20.0)
    [outcome] = call.outcomes
    assert isinstance(outcome, f.Reply), outcome
    return bytes(outcome.payload).decode()


def agent_at(process: PersistentProcess) -> str:
    """An agent whose home is the process."""
    keys = (f"worker/{number}" for number in range(100))
    return next(key for key in keys if process.node.directory.home(key) == process.node_id)


def test_process_stopped_while_loading_an_agent_later_sees_another_writers_change() -> None:
    store = SharedStore(Network(1))
    a, b = start(store, "a", "b")
    key = agent_at(b)
    store.data.rows[key] = Row(key, 0, b'{"handled": ["before"]}')
    store.slowest_s = 0.2
    a.ask(key, READ)
    store.network.run_until(lambda: store.data.rows[key].version > 0)
    b.suspend(8.0)
    late: list[AgentCall] = []
    b.do(lambda: late.append(b.ask(key, READ)))
    store.network.run_until(lambda: b.node_id not in a.node.membership)
    assert answer_of(a.ask(key, "call")) == "a 1"
    store.network.run_until(lambda: bool(late))
    assert answer_of(late[0]).endswith(" 2")
