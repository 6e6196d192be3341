"""``zmqagents peers`` and ``doctor`` beside other processes."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from typing import Any

import pytest
from autogen_core import AgentId, MessageContext, TypeSubscription, rpc

from tests.support import actors
from tests.support.agents import Counter, Echo
from tests.support.analysts import Analyst, Ask
from tests.support.clusters import Cluster, endpoint_of, eventually, new_name, other_program, within
from tests.support.commands import Ended, run
from tests.support.processes import Launch
from tests.support.timeouts import NEVER_S
from zmqagents import persistent
from zmqagents.keys import make_key

pytestmark = pytest.mark.integration

REACHED = {"direct", "accepted"}  # whichever of the two connections of a pair was there first
LOOK = ("--wait", "10")  # at most: who has been found ends it


def at(cluster: Cluster, endpoint: str) -> list[str]:
    return ["--cluster", cluster.name, "--seed", endpoint, "--discovery", "none"]


def findings_of(done: Ended) -> dict[str, dict[str, Any]]:
    """The findings of ``doctor --json`` by check."""
    return {finding["check"]: finding for finding in done.document["findings"]}


async def test_peers_lists_two_processes_discovered_by_mdns(launch: Launch) -> None:
    cluster = new_name()
    started = await actors.start(launch, cluster, "worker-1", "worker-2", kinds={"tally": "tally"})
    plain, document = await asyncio.gather(
        run("peers", "--cluster", cluster), run("peers", "--json", ZMQAGENTS_CLUSTER=cluster)
    )
    assert plain.status == document.status == 0
    lines = [line.split() for line in plain.stdout.splitlines()]
    assert lines[0][:3] == ["PROCESS", "STATE", "PATH"]
    shown = [line for line in lines[1:] if line[0].startswith("worker")]
    assert [line[:2] for line in shown] == [["worker-1", "up"], ["worker-2", "up"]]
    assert {line[2] for line in shown} <= REACHED
    assert "tally (by_key 100)" in plain.stdout
    assert document.document["cluster"] == cluster
    peers = {peer["instance_id"]: peer for peer in document.document["peers"]}
    for actor, name in zip(started, ("worker-1", "worker-2"), strict=True):
        peer = peers[name]
        assert len(peer.pop("node_id")) == 32
        assert peer.pop("path") in REACHED
        assert len(peer.pop("gossip_endpoints")) == 1
        assert peer.pop("started_ms") > 1_500_000_000_000
        assert set(peer.pop("reads")) >= {"Add", "Added"}
        assert "Add" in peer["agents"][0].pop("messages")
        assert peer == {
            "instance_id": name,
            "state": "up",
            "draining": False,
            "withdrawn": [],
            "behind": [],
            "forwarder": None,
            "source": "mdns",
            "endpoints": [await actors.ask(actor, "endpoint")],
            "agents": [{"type": "tally", "policy": "by_key", "weight": 100, "store": "memory", "state_version": 1}],
            "pinned": [],
            "protocol": {"lowest": 1, "highest": 1},
            "load": 0,
            "max_message_bytes": 128 << 20,
        }


async def test_peers_of_an_empty_cluster_is_an_empty_list_and_no_failure() -> None:
    sent = ["peers", "--cluster", new_name(), "--discovery", "none", "--wait", "0"]
    plain, document = await asyncio.gather(run(*sent), run(*sent, "--json"))
    assert (plain.status, plain.stdout) == (document.status, "") == (0, "")
    assert "zmqagents doctor" in plain.stderr
    assert document.document["peers"] == document.document["subscriptions"] == []


async def test_peers_as_json_has_the_subscriptions(cluster: Cluster) -> None:
    host = await cluster.host()
    await host.add_subscription(TypeSubscription("news", "reader", id="first"))
    document = (await run("peers", *at(cluster, endpoint_of(host)), "--json", *LOOK)).document
    process = {"instance_id": "node-1", "node_id": document["peers"][0]["node_id"]}
    row = {"id": "first", "kind": "type", "topic_type": "news", "agent_type": "reader"}
    assert document["subscriptions"] == [row | process]


async def test_peers_is_admitted_only_with_a_key_file(cluster: Cluster, tmp_path: Path) -> None:
    key = make_key()
    file = tmp_path / "cluster.key"
    file.write_text(f"{key}\n")
    host = await cluster.host(Echo, cluster_key=key)
    sent = ["peers", *at(cluster, endpoint_of(host)), "--json"]
    inside, outside = await asyncio.gather(run(*sent, *LOOK, "--key-file", str(file)), run(*sent, "--wait", "1"))
    assert [peer["instance_id"] for peer in inside.document["peers"]] == ["node-1"]
    assert outside.document["peers"] == []
    assert "no connection with " in outside.stderr
    assert key not in inside.stdout + inside.stderr + outside.stdout + outside.stderr


async def test_key_file_option_overrides_a_broken_one_in_the_environment(tmp_path: Path) -> None:
    file = tmp_path / "cluster.key"
    file.write_text(make_key())
    sent = ["peers", "--cluster", new_name(), "--discovery", "none", "--wait", "0"]
    given, broken = await asyncio.gather(
        run(*sent, "--key-file", str(file), ZMQAGENTS_CLUSTER_KEY_FILE="/nowhere"),
        run(*sent, ZMQAGENTS_CLUSTER_KEY_FILE="/nowhere"),
    )
    assert given.status == 0, given.stderr
    assert broken.status == 2
    assert broken.stderr.startswith("ConfigError: ZMQAGENTS_CLUSTER_KEY_FILE='/nowhere' can't be read")


@pytest.mark.real_start
async def test_doctor_finds_nothing_wrong_in_a_cluster_that_works(cluster: Cluster) -> None:
    host = await cluster.host(Echo, Counter)
    done = await run("doctor", *at(cluster, endpoint_of(host)), *LOOK, "--json")
    assert done.status == 0, done.stdout
    findings = findings_of(done)
    assert {"settings", "key", "interfaces", "multicast", "ports", "open files", "clock"} < set(findings)
    for check in ("settings", "key", "ports", "cluster", "kept out", "versions", "message sizes", "policies"):
        assert findings[check]["status"] == "ok", findings[check]
        assert findings[check]["advice"] is None
    assert "node-1" in findings["cluster"]["seen"]
    assert findings["seeds"]["status"] == "ok"
    assert findings["seeds"]["seen"] == f"{endpoint_of(host)}: node-1 is there"


async def test_doctor_tries_seeds_and_forwarders(cluster: Cluster) -> None:
    other = endpoint_of(await cluster.host(cluster=new_name()))
    nobody, forwarder = "tcp://127.0.0.1:9", "tcp://127.0.0.1:10"
    async with other_program() as web:
        seeds = ["--seed", other, "--seed", "tcp://no-host.invalid:1", "--seed", web]
        done = await run("doctor", *at(cluster, nobody), *seeds, "--wait", "0", "--json", BROKER_URL=forwarder)
    assert done.status == 1
    findings = findings_of(done)
    assert findings["seeds"]["status"] == findings["forwarders"]["status"] == "fail"
    assert f"{nobody}: nothing is listening there (connection refused)" in findings["seeds"]["seen"]
    assert f"{other}: the process that listens there is not in this cluster" in findings["seeds"]["seen"]
    assert f"{web}: another program listens there" in findings["seeds"]["seen"]
    assert "tcp://no-host.invalid:1: the name does not resolve" in findings["seeds"]["seen"]
    assert f"{forwarder}: nothing is listening there" in findings["forwarders"]["seen"]


async def test_doctor_hears_its_own_multicast_on_loopback() -> None:
    done = await run("doctor", "--cluster", new_name(), "--wait", "0", "--json")
    findings = findings_of(done)
    assert findings["multicast"]["status"] == "ok"
    assert "127.0.0.1" in findings["multicast"]["seen"]
    assert findings["cluster"]["status"] == "warn"


async def test_doctor_fails_for_a_key_file_without_a_key_and_does_not_show_it(tmp_path: Path) -> None:
    file = tmp_path / "cluster.key"
    file.write_text("not-a-long-secret\n")
    plain, document = await asyncio.gather(
        run("doctor", "--key-file", str(file)), run("doctor", "--json", ZMQAGENTS_CLUSTER_KEY_FILE=str(file))
    )
    assert plain.status == document.status == 1
    assert ", line 1 is not a key made by `zmqagents keygen`" in " ".join(plain.stdout.split())
    assert "zmqagents keygen" in plain.stdout
    assert findings_of(document)["key"]["status"] == document.document["status"] == "fail"
    assert "not-a-long-secret" not in plain.stdout + plain.stderr + document.stdout + document.stderr


async def test_doctor_fails_for_a_port_used_by_another_program() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        sent = ["doctor", "--cluster", new_name(), "--discovery", "none", "--wait", "0", "--json"]
        done = await run(*sent, ZMQAGENTS_PORT=str(port))
    assert done.status == 1
    ports = findings_of(done)["ports"]
    assert ports["status"] == "fail"
    assert f"port {port} of 127.0.0.1 is taken" in ports["seen"]
    assert "ZMQAGENTS_PORT" in ports["advice"]


async def test_doctor_accepts_a_port_used_by_a_cluster_member(cluster: Cluster) -> None:
    host = await cluster.host(Echo)
    port = endpoint_of(host).rpartition(":")[2]
    done = await run("doctor", *at(cluster, endpoint_of(host)), *LOOK, "--json", ZMQAGENTS_PORT=port)
    assert done.status == 0, done.stdout
    assert "node-1, which is in the cluster" in findings_of(done)["ports"]["seen"]


async def test_doctor_reports_processes_with_another_key(cluster: Cluster, tmp_path: Path) -> None:
    host = await cluster.host(Echo, cluster_key=make_key())
    file = tmp_path / "cluster.key"
    file.write_text(make_key())
    file.chmod(0o600)
    done = await run(
        "doctor", *at(cluster, endpoint_of(host)), "--wait", "1", "--key-file", str(file), "--json"
    )  # fmt: skip
    assert done.status == 1
    findings = findings_of(done)
    assert findings["key"]["status"] == "ok"
    assert findings["kept out"]["status"] == "fail"
    assert "another cluster key" in findings["kept out"]["seen"]


async def test_doctor_reports_two_policies_for_one_type(cluster: Cluster) -> None:
    host = await cluster.host(Echo, placements={"echo": "random"})
    await cluster.host(Echo)
    done = await run("doctor", *at(cluster, endpoint_of(host)), *LOOK, "--json")
    assert done.status == 1
    assert findings_of(done)["policies"]["seen"] == "echo: random at node-1, by_key at node-2"


@pytest.mark.parametrize(
    ("option", "value", "check"),
    [("--interface", "eth99", "interfaces"), ("--listen", "192.0.2.77", "settings")],
)
async def test_doctor_fails_for_a_setting_that_this_host_cannot_satisfy(option: str, value: str, check: str) -> None:
    done = await run("doctor", "--cluster", new_name(), option, value, "--wait", "0", "--json")
    assert done.status == 1
    assert findings_of(done)[check]["status"] == "fail"
    assert value in findings_of(done)[check]["seen"]


@pytest.mark.real_start
async def test_peers_and_top_show_a_draining_host_that_lags_behind(cluster, tmp_path):
    @persistent(version=2, migrate=lambda state, _: state)
    class Newer(Analyst):
        @rpc
        async def on_number(self, message: int, ctx: MessageContext) -> int:
            return message

    Analyst.gate, store = asyncio.Event(), f"sqlite://{tmp_path}/shop.db"
    old = await cluster.host(Analyst, state=store, drain_timeout_s=NEVER_S)
    call = asyncio.create_task(old.send_message(Ask("a", via="gather"), AgentId("analyst", "1")))
    await within(old.send_message(Ask("b"), AgentId("analyst", "2")))
    new = await cluster.host(state=store)
    await Newer.register(new, "analyst", Newer)
    stopping = asyncio.create_task(old.stop())
    await eventually(lambda: any(peer.draining for peer in new.peers()))
    place = at(cluster, endpoint_of(new))
    peers, top = await asyncio.gather(run("peers", *place), run("top", *place, "--json"))
    Analyst.gate.set()
    assert await within(call) == "A"
    await within(stopping)
    assert [line.split()[:2] for line in peers.stdout.splitlines() if "node-1" in line] == [["node-1", "draining"]]
    assert "node-1 lags behind other hosts of analyst (state version 1 of 2; no handler for " in peers.stderr
    draining = top.document["processes"][0]
    assert (draining["state"], draining["agents"], draining["traffic"]["running"]) == ("draining", {"analyst": 1}, 1)
    assert [one["processes"] for one in top.document["types"]] == [1]


async def test_doctor_notices_a_cluster_with_another_name(cluster: Cluster) -> None:
    other = f"{cluster.name}-worker"
    await cluster.host(Echo, discovery="mdns")
    worker = await cluster.host(Counter, discovery="mdns", cluster=other)
    nearby, seeded = await asyncio.gather(
        run("doctor", "--cluster", cluster.name, "--interface", "loopback", "--json"),
        run("doctor", *at(cluster, endpoint_of(worker)), "--interface", "loopback", "--json"),
    )
    for done, status in ((nearby, "warn"), (seeded, "fail")):
        findings = findings_of(done)
        assert findings["other clusters"]["status"] == status
        assert other in findings["other clusters"]["seen"]
        assert findings["versions"]["status"] == "ok"
