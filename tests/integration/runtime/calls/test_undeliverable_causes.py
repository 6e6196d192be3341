"""An undeliverable call names the likely cause, as far as this process knows it."""

from __future__ import annotations

import asyncio
import re
import socket

import pytest
from autogen_core.exceptions import UndeliverableException

from tests.support.agents import Echo, agent
from tests.support.clusters import (
    DEADLINE_S,
    Cluster,
    endpoint_of,
    eventually,
    new_name,
    node_of,
    other_program,
    within,
)
from tests.support.forwarders import new_lab
from tests.support.internals import lifecycle_of
from tests.support.messages import Text
from tests.support.timeouts import NEVER_S
from zmqagents import CallTimeoutError, ZmqAgentRuntime
from zmqagents.keys import make_key

pytestmark = pytest.mark.integration

NOBODY = "tcp://127.0.0.1:9"
"""The discard port, where nobody listens."""


async def cause(runtime: ZmqAgentRuntime, seen: str) -> str:
    """What a call to a type that nobody hosts ends with, once its process has seen that."""
    await eventually(lambda: seen in lifecycle_of(runtime).require_running().cluster.explain("echo"))
    with pytest.raises(UndeliverableException) as ended:
        await within(runtime.send_message(Text("hi"), agent("echo")))
    return str(ended.value)


async def test_cluster_of_another_name_on_this_machine_is_named(cluster: Cluster) -> None:
    others = [await cluster.host(Echo, cluster=f"{cluster.name}-2", discovery="mdns") for _ in range(2)]
    caller = await cluster.host(discovery="mdns", discovery_timeout_s=0.3)
    found = f"2 processes were found in cluster '{others[0].config.cluster}'"
    assert found in await cause(caller, found)


async def test_other_key_is_named(cluster: Cluster) -> None:
    settings = {"listen": "loopback", "zmtp_heartbeat_s": 0.1}
    await cluster.host(Echo, cluster_key=make_key(), **settings)
    caller = await cluster.host(cluster_key=make_key(), join_timeout_s=0.5, discovery_timeout_s=0.5, **settings)
    assert "another cluster key" in await cause(caller, "another cluster key")


async def test_other_key_is_not_blamed_on_a_firewall(cluster: Cluster) -> None:
    settings = {"discovery": "mdns", "interfaces": "loopback", "join_timeout_s": 0.5, "discovery_timeout_s": 0.3}
    *_, caller = [await cluster.host(cluster_key=make_key(), **settings) for _ in range(3)]
    assert "firewall" not in await cause(caller, "another cluster key")


async def test_long_wait_for_a_host_is_logged_once(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("zmqagents.runtime.calls.client.WARN_AFTER_S", 0.05)
    monkeypatch.setattr("zmqagents.runtime.runtime.WARN_AFTER_S", 0.05)
    caller = await cluster.host(discovery_timeout_s=DEADLINE_S)
    calls = [asyncio.ensure_future(caller.send_message(Text("hi"), agent("echo", str(key)))) for key in range(3)]
    waiter = asyncio.ensure_future(caller.wait_for_agents("later", timeout_s=DEADLINE_S))

    def told() -> list[str]:
        return [text for text in caplog.messages if text.startswith("Still waiting")]

    await eventually(lambda: len(told()) == 2)
    await cluster.host(Echo)
    assert await within(asyncio.gather(*calls)) == [Text("hi")] * 3
    waiter.cancel()
    assert sorted(re.findall(r"agent type '(\w+)'", " ".join(told()))) == ["echo", "later"]
    assert all("in the same cluster?" in text for text in told())


async def test_key_is_named_only_while_the_process_is_alone(cluster: Cluster) -> None:
    caller = await cluster.host(discovery_timeout_s=0.05)
    with pytest.raises(UndeliverableException, match="different machines need the same cluster key"):
        await caller.send_message(Text("hi"), agent("echo"))
    await cluster.host(Echo)
    await caller.wait_for_agents("echo")
    with pytest.raises(UndeliverableException, match=r"same cluster\? The cluster hosts echo"):
        await caller.send_message(Text("hi"), agent("eco"))


async def test_seed_that_refuses_is_named(cluster: Cluster) -> None:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        seed = f"tcp://127.0.0.1:{reserved.getsockname()[1]}"
        caller = await cluster.host(seeds=[seed], discovery_timeout_s=0.1)
        silent = f"no response from the seed {seed}"
        text = await cause(caller, silent)
        await within(caller.stop())
    assert silent in text
    assert "on a VPN also ZMQAGENTS_LISTEN" in text


async def test_seed_that_is_another_program_is_reported_as_such(cluster: Cluster) -> None:
    async with other_program() as endpoint:
        caller = await cluster.host(seeds=[endpoint], discovery_timeout_s=0.1)
        text = await cause(caller, "accepts connections")
        await within(caller.stop())
    assert f"{endpoint} accepts connections, but does not respond like a zmqagents process" in text
    assert "no response from" not in text


async def test_seed_of_another_cluster_is_named(cluster: Cluster) -> None:
    other = await cluster.host(Echo, cluster=new_name())
    caller = await cluster.host(seeds=[endpoint_of(other)], join_timeout_s=0.2, discovery_timeout_s=0.1)
    text = await cause(caller, "does not admit")
    assert other.config.cluster in text
    assert "does not admit" in text


async def test_forwarder_of_another_cluster_is_named(cluster: Cluster) -> None:
    async with new_lab() as lab:
        [endpoint] = (await lab.forwarder()).endpoints
        caller = await cluster.host(broker_url=endpoint, join_timeout_s=0.5, discovery_timeout_s=0.1)
        refused = f"the forwarder at {endpoint} is not used: "
        text = await cause(caller, refused)
        assert refused in text
        assert lab.name in text


async def test_peer_supplied_text_cannot_control_the_terminal(cluster: Cluster) -> None:
    caller = await cluster.host(discovery_timeout_s=0.0)
    running = lifecycle_of(caller).running
    assert running is not None
    running.driver.drop_log.note("peer", "it said: \x1b[2J", running.driver.now_s)
    assert r"it said: \x1b[2J" in await cause(caller, "it said")


async def test_failed_wait_for_agents_explains_why(cluster: Cluster) -> None:
    runtime = await cluster.host(seeds=[NOBODY])
    with pytest.raises(TimeoutError, match=re.escape(f"no response from the seed {NOBODY}")):
        await within(runtime.wait_for_agents("echo", 1, 0.1))


async def test_deadline_before_any_host_appears_is_a_timeout_with_its_duration(cluster: Cluster) -> None:
    caller = await cluster.host(seeds=[NOBODY], discovery_timeout_s=NEVER_S)
    began_s = asyncio.get_running_loop().time()
    with pytest.raises(CallTimeoutError, match=r"within 0\.3 s: no process .* hosts agent type 'echo'") as ended:
        await within(caller.send_message(Text("hi"), agent("echo"), timeout_s=0.3))
    assert asyncio.get_running_loop().time() - began_s >= 0.3
    assert NOBODY in str(ended.value)


async def test_deadline_during_a_redirect_is_a_timeout_with_its_duration(cluster: Cluster) -> None:
    host, caller = await cluster.pair()
    await eventually(lambda: caller.peers()[0].connected)
    node_of(caller).agents.locations.learn("echo/default", node_of(host).node_id)  # as if it had been there
    with pytest.raises(CallTimeoutError, match=r"within 0\.2 s"):
        await within(caller.send_message(Text("hi"), agent("echo"), timeout_s=0.2))
