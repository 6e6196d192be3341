"""The check of stored jobs, on many jobs of one agent. ``test_cli_jobs_check.py`` has each kind of change."""

import asyncio
from dataclasses import make_dataclass

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from zmqagents import concurrency, step, wait_for_signal
from zmqagents.admin.job_check.checker import JobChecker
from zmqagents.admin.job_check.isolation import IsolatedRuntime
from zmqagents.conversations.hosting.agent import ConversationAgent
from zmqagents.state import open_store
from zmqagents.testing import AgentCluster

Order = make_dataclass("Order", [("item", str)])


def shop(*names, message_class=Order):
    class Shop(RoutedAgent):
        @rpc
        async def on_order(self, message: message_class, ctx: MessageContext) -> None:
            for name in names:
                await step(name, asyncio.sleep, 0)
            await wait_for_signal("packed")

    return Shop


@pytest.fixture
async def check(tmp_path):
    """Checks three waiting jobs with an agent class, and returns each group's level, kind and count."""

    async def check(cls, agent_type="shop"):
        source, runtime = open_store(cluster.store), IsolatedRuntime(open_store(f"sqlite://{tmp_path}/copy.db"))
        checker = JobChecker(source, runtime, await runtime.isolate(), timeout_s=30)
        try:
            await runtime.register_factory(agent_type, lambda: cls("new"), expected_class=cls)
            await checker.run("", bool)
        finally:
            await runtime.close()
            await source.close()
        assert checker.counts().total() == 3
        return [(group.level, group.kind, group.count) for group in checker.groups.values()]

    async with AgentCluster() as cluster, cluster.runtime(state=cluster.store) as worker:
        old = shop("charge")
        await old.register(worker, "shop", lambda: old("old"))
        for _ in range(3):
            await worker.submit(Order("tea"), AgentId("shop", "ann"))
        await cluster.advance(0)
        yield check


async def test_equal_findings_form_one_group(check):
    assert await check(shop("pay")) == [("error", "skipped", 3)]


async def test_rate_limit_delays_no_replay(check):
    assert await check(concurrency(per_minute=1, per_agent=1)(shop("charge"))) == []


async def test_removed_handler_is_an_error(check):
    assert await check(shop(message_class=int)) == [("error", "no_handler", 3)]


async def test_message_with_a_new_required_field_is_an_error(check):
    changed = make_dataclass("Order", [("item", str), ("count", int)])
    assert await check(shop("charge", message_class=changed)) == [("error", "unreadable", 3)]


async def test_unregistered_type_is_not_checked(check):
    assert await check(shop(), "other") == [("unchecked", "not_hosted", 3)]


async def test_turns_are_not_checked(check):
    assert await check(ConversationAgent) == [("unchecked", "turn", 3)]
