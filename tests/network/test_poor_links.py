"""With default settings, a slow link that loses packets and pauses fails no call.

``TEST_SOAK_S`` sets the duration of each soak, and ``TEST_SOAK_SEED`` the seed of its losses and pauses.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
import sys
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import pytest

from tests.network.namespaces import Lab, lab
from tests.support.actors import ask, ask_all, start, told
from tests.support.clusters import new_name
from tests.support.forwarders import MODULE, clean_environment, new_lab
from tests.support.processes import Launch, Program
from tests.support.timeouts import DEADLINE_S, NEVER_S
from tools.netlab_program.topologies import Topology, flat, nat, one_nat
from zmqagents.keys import forwarder_key, make_key

pytestmark = pytest.mark.network

PORT = 7_000  # in a namespace of its own
ROUND_TRIP_S = 0.42
LOSS = 0.05
PAUSE_S = 2.0
BETWEEN_PAUSES_S = (10.0, 20.0)
AFTER_PAUSE_S = 2.0  # a member that gave up its connection in the pause declares the peer dead by then
SOAK_S = float(os.environ.get("TEST_SOAK_S") or 300)

CALLED_EVERY_S = {"tally": 0.5, "dawdler": 1.0}
"""By kind of agent. A dawdler takes three seconds, so some calls are always running."""


@dataclass(frozen=True)
class Route:
    """The hosts of two members, and the node between them whose uplink is poor."""

    topology: Topology
    near: str
    far: str
    poor: str
    forwarder: str | None = None
    """The host of a sealed forwarder. Without one, the far member is the seed."""


ROUTES = {
    "direct": Route(flat(("a", "b")), near="a", far="b", poor="a"),
    "one-nat": Route(one_nat(), near="in1", far="out1", poor="router"),
    "two-nats": Route(nat(), near="left1", far="right1", poor="left-router", forwarder="out1"),
}


@dataclass(frozen=True)
class Pair:
    """Two members that know each other, by host. Each has an agent type ``KIND-HOST`` of each kind."""

    net: Lab
    route: Route
    actors: dict[str, Program]

    @property
    def ways(self) -> list[tuple[str, str]]:
        """Caller and callee, in both directions."""
        return [(self.route.near, self.route.far), (self.route.far, self.route.near)]

    async def departures(self) -> list[str]:
        """A line for each time that a member has reported the other one gone."""
        gone = await ask_all(list(self.actors.values()), "gone")
        return [f"{name} was reported gone" for name in itertools.chain(*gone)]


@contextlib.asynccontextmanager
async def new_pair(launch: Launch, route: Route, *kinds: str, loss: float = 0.0, seed: int = 0) -> AsyncIterator[Pair]:
    """The link is poor from the start, so the members also meet over it."""
    key = make_key()
    with lab(route.topology) as net:
        net.degrade(route.poor, round_trip_s=ROUND_TRIP_S, loss=loss, seed=seed)
        async with new_lab() as cluster:
            address = f"{net.address(route.forwarder or route.far)}:{PORT}"
            joining: dict[str, dict[str, Any]]
            if route.forwarder is None:
                joining = {route.far: {"port": PORT}, route.near: {"seeds": [f"tcp://{address}"]}}
            else:
                await cluster.program(
                    command=(*net.inside(route.forwarder), *MODULE),
                    environment={**clean_environment(), "ZMQAGENTS_CLUSTER_KEY": forwarder_key(key, cluster.name)},
                    bind=f"tcp://{address}",
                )
                joining = {host: {"broker_url": f"sealed://{address}"} for host in (route.far, route.near)}
            pair = Pair(net, route, {})
            for host, settings in joining.items():
                agents = {f"{kind}-{host}": kind for kind in kinds}
                settings.update(discovery="none", cluster_key=key, kinds=agents, prefix=net.inside(host))
                [pair.actors[host]] = await start(launch, cluster.name, host, count=False, **settings)
                await pair.actors[host].tell("watch_peers")
            for (caller, callee), kind in itertools.product(pair.ways, kinds):
                await ask(pair.actors[caller], "wait_for", agent_type=f"{kind}-{callee}", count=1)
            yield pair


async def test_running_calls_survive_a_pause_on_a_slow_link(launch: Launch) -> None:
    async with contextlib.AsyncExitStack() as stack:
        # Every route is up before any pauses, so that no start competes with a pause for the CPU.
        async with asyncio.TaskGroup() as group:
            starting = {
                name: group.create_task(stack.enter_async_context(new_pair(launch, route, "holder")))
                for name, route in ROUTES.items()
            }
        async with asyncio.TaskGroup() as group:
            outcomes = {name: group.create_task(calls_across_a_pause(pair.result())) for name, pair in starting.items()}
    faults = [f"{name}: {fault}" for name, outcome in outcomes.items() for fault in outcome.result()]
    assert not faults, "\n".join(faults)


async def test_process_knows_its_seed_when_it_has_started_over_a_round_trip_of_a_second(launch: Launch) -> None:
    settings = {"count": False, "discovery": "none", "cluster_key": make_key()}
    name = new_name()
    with lab(one_nat()) as net:
        net.degrade("router", round_trip_s=1.0)
        await start(launch, name, "out1", port=PORT, prefix=net.inside("out1"), **settings)
        seeds = [f"tcp://{net.address('out1')}:{PORT}"]
        [laptop] = await start(launch, name, "in1", seeds=seeds, prefix=net.inside("in1"), **settings)
        assert [peer["instance_id"] for peer in await ask(laptop, "peers")] == ["out1"]


async def calls_across_a_pause(pair: Pair) -> list[str]:
    """Run a call in each direction from before a pause until after it, and return what went wrong."""
    actors = list(pair.actors.values())
    for caller, callee in pair.ways:
        await pair.actors[caller].tell("call_at_once", agent_type=f"holder-{callee}", count=1, size=1)
    assert await ask_all(actors, "holding", count=1) == [1, 1]
    pair.net.pause(pair.route.poor, PAUSE_S)
    await asyncio.sleep(PAUSE_S + AFTER_PAUSE_S)
    await ask_all(actors, "let_go")
    outcomes = [outcome for actor in actors for outcome in await told(actor, "call_at_once")]
    return [outcome for outcome in outcomes if outcome != "1"] + await pair.departures()


@pytest.mark.soak
@pytest.mark.timeout(SOAK_S + NEVER_S)
@pytest.mark.parametrize("route", ROUTES)
async def test_no_call_fails_on_a_slow_link_with_loss_and_pauses(launch: Launch, route: str) -> None:
    seed = int(os.environ.get("TEST_SOAK_SEED") or random.randrange(1_000_000))
    sys.stdout.write(f"TEST_SOAK_SEED={seed}\n")
    async with new_pair(launch, ROUTES[route], *CALLED_EVERY_S, loss=LOSS, seed=seed) as pair:
        for (caller, callee), (kind, every_s) in itertools.product(pair.ways, CALLED_EVERY_S.items()):
            load = {"agent_type": f"{kind}-{callee}", "keys": [kind], "seconds": SOAK_S, "every_s": every_s}
            await pair.actors[caller].tell("keep_adding", label=kind, **load)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(keep_pausing(pair, seed), SOAK_S)
        faults = Counter(await pair.departures())
        for caller, callee in pair.ways:
            faults += await faults_of_calls(pair, caller, callee)
    assert not faults, f"with TEST_SOAK_SEED={seed}: {dict(faults)}"


async def keep_pausing(pair: Pair, seed: int) -> None:
    """Pauses that hold packets take turns with those that drop them."""
    chance = random.Random(seed)
    for drop in itertools.cycle((False, True)):
        await asyncio.sleep(chance.uniform(*BETWEEN_PAUSES_S))
        pair.net.pause(pair.route.poor, PAUSE_S, drop=drop)


async def faults_of_calls(pair: Pair, caller: str, callee: str) -> Counter[str]:
    """Wait for the caller's last calls, and count those that failed or didn't run exactly once."""
    faults: Counter[str] = Counter()
    for kind in CALLED_EVERY_S:
        called = await told(pair.actors[caller], kind, 2 * DEADLINE_S)
        count, failed = called["sent"][kind], called["failed"]
        summary = f"{count} calls, {len(failed)} failed; slowest {called['slowest_s']:.2f} s"
        sys.stdout.write(f"{caller} to {kind}-{callee}: {summary}\n")
        faults.update(error.partition("(")[0] for error in failed)
        runs = Counter(number for key, number in await ask(pair.actors[callee], "executed") if key == kind)
        faults.update(f"ran {runs[number]} times" for number in range(count) if runs[number] != 1)
    return faults
