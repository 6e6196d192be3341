"""Calls and events while a cluster's hosts go from the previous release to this code one by one, and back.

If this test fails, today's wire protocol needs a version number of its own (SPEC.md section 4).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.actors import ask, start, told
from tests.support.clusters import Cluster
from tests.support.processes import ROOT, Launch, Program

pytestmark = [pytest.mark.integration, pytest.mark.slow]

KEYS = [f"key-{number}" for number in range(20)]
HOSTS: dict[str, Any] = {"kinds": {"tally": "tally", "ear": "reporter"}, "subscribe": {"ear": "news"}}
ENDLESS_S = 10_000.0  # "rest" ends it


async def replace(start_actors, hosts: list[Program], source: Path, name: str, state) -> list[Program]:
    """Start a host of that version for each of the others, and stop that one."""
    new: list[Program] = []
    for number, host in enumerate(hosts):
        new += await start_actors(f"{name}-{number}", count=False, source=source, state=state, **HOSTS)
        await host.stop()
    return new


def events_handled(host: Program) -> Counter[tuple[str, str]]:
    """Agent and text of each event that it has handled."""
    return Counter((report["agent"], report["text"]) for report in host._reports if report["what"] == "event")


@pytest.fixture(
    params=["sqlite", *(pytest.param(kind, marks=pytest.mark.soak) for kind in ("memory", "redis", "postgresql"))]
)
def state(request, tmp_path):
    """The one store of all hosts."""
    if request.param == "sqlite":
        return f"sqlite://{tmp_path}/states.db"
    return None if request.param == "memory" else request.getfixturevalue(f"{request.param}_server").fresh_url()


async def test_versions_replace_each_other_under_load(cluster: Cluster, launch: Launch, cluster_key, previous, state):
    start_actors = partial(start, launch, cluster.name, cluster_key=cluster_key, listen="loopback")
    first = await start_actors("old-0", "old-1", source=previous, state=state, **HOSTS)
    callers = [
        *await start_actors("old-caller", count=False, source=previous),
        *await start_actors("new-caller", count=False),
    ]
    for caller in callers:
        await ask(caller, "wait_for", agent_type="tally", count=2)
        await caller.tell("keep_adding", keys=KEYS, seconds=ENDLESS_S, every_s=0.02)
        await caller.tell("keep_publishing", topic="news", source=str(caller.pid), seconds=ENDLESS_S, every_s=0.02)
    second = await replace(start_actors, first, ROOT, "new", state)
    third = await replace(start_actors, second, previous, "old-again", state)
    await asyncio.gather(*(ask(caller, "rest") for caller in callers))

    sent: Counter[str] = Counter()
    published: Counter[tuple[str, str]] = Counter()
    for caller in callers:
        called = await told(caller, "keep_adding")
        assert called["failed"] == []
        sent.update(called["sent"])
        events = await told(caller, "keep_publishing")
        published.update((f"ear/{caller.pid}", f"{number:08}") for number in range(events))
    counted = (await ask(callers[1], "add", keys=KEYS, number=0))["answers"]
    assert {key: total - 1 for key, (_, total) in counted.items()} == sent
    for host in third:
        await host.stop()
    assert sum((events_handled(host) for host in (*first, *second, *third)), Counter()) == published
