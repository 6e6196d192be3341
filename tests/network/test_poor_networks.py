"""A mapped port, client isolation and a slow link, with real sockets."""

from __future__ import annotations

import asyncio
import json
import sys

import pytest

from tests.network.namespaces import lab
from tests.network.test_nat import PORT, Site
from tests.support.actors import ask
from tests.support.timeouts import DEADLINE_S
from tools.netlab_program.topologies import flat, one_nat

pytestmark = pytest.mark.network


async def test_laptop_reaches_a_later_worker_through_a_seed_whose_gossip_port_is_closed(launch):
    with lab(one_nat()) as net:
        site = Site(net, launch)
        await site.start("out1", advertise=f"{net.address('out1')}:{PORT}")
        laptop = await site.start("in1")
        late = {"kinds": {"out2": "sleeper", "ear": "listener"}, "subscribe": {"ear": "news"}}
        worker = await site.start("out2", port=PORT, advertise=f"{net.address('out2')}:{PORT}", **late)
        await site.call("in1", "out2")
        await ask(laptop, "publish", topic="news", source="in1", count=3, size_bytes=8)
        assert [text for _, text in await ask(worker, "heard", count=3)] == ["00000000", "00000001", "00000002"]


async def test_isolated_clients_get_an_error_and_doctor_names_them(launch):
    with lab(flat(("out1", "a", "b"))) as net:
        net.separate("a", "b")
        site = Site(net, launch)
        await site.start("out1")
        await site.start("b", kinds={"b": "sleeper"})
        caller = await site.start("a", send_timeout_s=2.0, discovery_timeout_s=1.0)
        await ask(caller, "wait_for", agent_type="b", count=1)
        outcome = await ask(caller, "call", agent_type="b", key="k", number=0)
        assert outcome["error"] == "UndeliverableException"
        assert "run a forwarder" in outcome["text"]
        assert "holds the GIL" in outcome["text"]

        command = [*net.inside("out1"), sys.executable, "-m", "zmqagents", "doctor", "--json", "--frameworks", "none"]
        doctor = await asyncio.create_subprocess_exec(*command, env=site.environment(), stdout=asyncio.subprocess.PIPE)
        report, _ = await asyncio.wait_for(doctor.communicate(), DEADLINE_S)
        [finding] = [one for one in json.loads(report)["findings"] if one["check"] == "connections"]
        assert finding["seen"] == "no connection between a and b"


@pytest.mark.parametrize(("sender", "receiver"), [("in1", "out1"), ("out1", "in1")])
async def test_large_message_crosses_a_slow_link_behind_nat(launch, sender, receiver):
    with lab(one_nat()) as net:
        net.throttle("in1", 512)
        site = Site(net, launch)
        for host in ("out1", "in1"):
            await ask(await site.start(host, kinds={host: "holder"}), "let_go")
        await site.is_whole()
        outcomes = await ask(site.actors[sender], "call_at_once", agent_type=receiver, count=1, size=300_000)
        assert outcomes == {"300000": 1}


async def test_large_message_crosses_a_slow_link_within_a_subnet(launch):
    with lab(flat(("out1", "a"))) as net:
        net.throttle("a", 256)
        site = Site(net, launch)
        for host in ("out1", "a"):
            await ask(await site.start(host, kinds={host: "holder"}), "let_go")
        await site.is_whole()
        outcomes = await ask(site.actors["out1"], "call_at_once", agent_type="a", count=1, size=150_000)
        assert outcomes == {"150000": 1}


PUBLISHER = """
import asyncio
from autogen_core import AgentId, TopicId
from tests.support.messages import Text
from zmqagents import ZmqAgentRuntime

async def main():
    async with ZmqAgentRuntime() as runtime:
        await runtime.wait_for_agents("ear")
        await runtime.agent_metadata(AgentId("ear", "a"))  # so the link is up
        await runtime.publish_message(Text("x" * 100_000), TopicId("news", "a"))
        await asyncio.sleep(0)
        input()

asyncio.run(main())
"""


async def test_event_crosses_a_subnet_while_its_publisher_blocks(launch):
    with lab(flat(("out1", "a"))) as net:
        site = Site(net, launch)
        listener = await site.start("out1", kinds={"ear": "listener"}, subscribe={"ear": "news"})
        command = [*net.inside("a"), sys.executable, "-c", PUBLISHER]
        script = await asyncio.create_subprocess_exec(*command, env=site.environment(), stdin=asyncio.subprocess.PIPE)
        try:
            assert len(await ask(listener, "heard", count=1)) == 1
        finally:
            await script.communicate(b"\n")
