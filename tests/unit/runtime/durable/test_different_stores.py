"""Hosts of a stateless type of which only some have a store."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from msgspec.structs import replace

from tests.support.clusters import node_of
from tests.support.mistakes import messages_named
from zmqagents.cli.checks.cluster import ClusterSurvey, check_stores
from zmqagents.cli.checks.findings import Severity
from zmqagents.protocol.members.directory import Directory
from zmqagents.protocol.wire.records import SHARES_WORK

KEYS = [f"reader/{number}" for number in range(32)]


class Reader(RoutedAgent):
    def __init__(self):
        super().__init__("Has no state")

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        return self.runtime.config.instance_id


@pytest.fixture
def host(wired, tmp_path):
    def start(name, file, policy="by_key"):
        state = file and f"sqlite:///{tmp_path}/{file}.db"
        return wired.host(Reader, instance_id=name, state=state, placements={"reader": policy})

    return start


@pytest.mark.parametrize(("first", "second"), [("a", None), (None, "a"), ("a", "a"), (None, None)])
async def test_host_without_a_store_and_the_doctor_warn_if_another_host_has_one(wired, host, caplog, first, second):
    await host("desk", first)
    await host("laptop", second)
    caller = await wired.host()
    await caller.wait_for_agents("reader", 2)
    assert await caller.send_message("Hello", AgentId("reader", "a"))
    assert len(messages_named(caplog, "host-without-store")) == (first != second)
    finding = check_stores(ClusterSurvey(tuple(caller.peers()), (), ()))
    assert finding.status is (Severity.OK if first == second else Severity.WARN)


@pytest.mark.parametrize("policy", ["round_robin", "random", "local_first", "least_loaded"])
async def test_a_host_without_a_store_gets_no_stateless_jobs(host, caplog, policy):
    await host("desk", "a", policy)
    laptop = await host("laptop", None, policy)
    await laptop.wait_for_agents("reader", 2)
    jobs = [await laptop.submit("Hello", AgentId.from_str(key)) for key in KEYS[:10]]
    assert set(await asyncio.gather(*(job.result() for job in jobs))) == {"desk"}
    assert "delayed" not in caplog.text


async def test_homes_stay_as_a_host_that_shares_no_work_computes_them(host):
    desk, laptop = [
        node_of(await host(name, file, "random")).record for name, file in [("desk", "a"), ("laptop", None)]
    ]
    directory = Directory()
    directory.replace(None, laptop)
    directory.replace(None, replace(desk, features=desk.features - {SHARES_WORK}))
    assert set(map(directory.home, KEYS)) == {desk.node_id, laptop.node_id}
