"""Every source of statistics for three processes gives the numbers that the agents have counted."""

from __future__ import annotations

import asyncio
import urllib.request
from collections import Counter
from collections.abc import Iterable

import pytest
from autogen_core import AgentId, DefaultTopicId
from prometheus_client.parser import text_string_to_metric_families

from tests.support.clusters import Cluster, endpoint_of, eventually, node_of, within
from tests.support.commands import run
from tests.support.messages import Number, Text
from tests.support.processes import Launch
from tests.support.timeouts import DEADLINE_S
from zmqagents.runtime.telemetry.stats import StatsRow

pytestmark = pytest.mark.integration


async def scraped(url: str) -> dict[str, int]:
    """What Prometheus reads there."""

    def read() -> str:
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as page:
            return str(page.read().decode())

    found: Counter[str] = Counter()
    for family in text_string_to_metric_families(await asyncio.to_thread(read)):
        for sample in family.samples:
            if sample.name == "rpc_server_call_duration_seconds_count":
                found["failed" if sample.labels.get("error_type") else "answered"] += int(sample.value)
            elif sample.name == "messaging_process_duration_seconds_count":
                found["events"] += int(sample.value)
    return found


def told(rows: Iterable[StatsRow]) -> dict[str, int]:
    """What the process itself tells over the cluster."""
    found: Counter[str] = Counter()
    for row in rows:
        found["events" if row.kind == "event" else "failed" if row.error else "answered"] += row.count
    return found


async def test_statistics_agree_across_three_unevenly_loaded_processes(launch: Launch, cluster: Cluster) -> None:
    caller = await cluster.host(guest=True)
    common = {"cluster": cluster.name, "discovery": "none", "seeds": [endpoint_of(caller)]}
    following = {"first": "second", "second": "", "third": ""}
    programs = {
        name: await launch("counted", agent_type=name, following=then, instance_id=name, **common)
        for name, then in following.items()
    }
    urls = {name: (await program.report("started"))["metrics"] for name, program in programs.items()}
    for name in programs:
        await within(caller.wait_for_agents(name))

    loads = {"first": (10, 0, 0), "second": (20, 7, 0), "third": (1, 2, 30)}
    for name, (answered, failed, events) in loads.items():
        for _ in range(answered):
            await within(caller.send_message(Number(1), AgentId(name, "default")))
        for _ in range(failed):
            with pytest.raises(ValueError, match="below zero"):
                await within(caller.send_message(Number(-1), AgentId(name, "default")))
        for _ in range(events):
            await within(caller.publish_message(Text("hi"), DefaultTopicId(f"news-{name}")))
    await eventually(lambda: node_of(caller).unfinished_events == 0)

    shown = (
        await run("top", "--json", "--cluster", cluster.name, "--seed", endpoint_of(caller), "--discovery", "none")
    ).document
    by_process = {one["process"]: one["traffic"] for one in shown["processes"]}
    by_type = {one["type"]: one["traffic"] for one in shown["types"]}
    peers = {peer.instance_id: peer for peer in caller.peers()}
    for name, expected in {"first": (10, 0, 0), "second": (30, 7, 0), "third": (1, 2, 30)}.items():
        counted = await programs[name].ask("count")
        truth = Counter(counted["agents"])
        assert truth == Counter(dict(zip(("answered", "failed", "events"), expected, strict=True)))
        assert Counter(counted["opentelemetry"]) == truth
        assert await scraped(urls[name]) == truth
        for traffic in (by_process[name], by_type[name]):
            assert (traffic["handled"], traffic["failed"]) == (sum(truth.values()), truth["failed"])
        assert told((await within(caller.stats(peers[name]))).handled) == truth
