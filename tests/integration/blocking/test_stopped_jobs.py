"""The blocking handles, and so those of turns, on a replay that differs."""

from asyncio import to_thread

import pytest

from tests.integration.blocking import test_client
from tests.support.stopped_jobs import deploy, quote, stopped_order
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, calls, flaky
from zmqagents import JobBlockedError, JobFailedError, conversations, step
from zmqagents.conversations import FunctionAdapter
from zmqagents.runtime.durable.jobs import server

pytestmark = pytest.mark.integration

connect, settings = test_client.connect, test_client.settings


@pytest.fixture
async def host(cluster, tmp_path):
    calls.clear()
    return await cluster.host(Actor, state=f"sqlite:///{tmp_path}/state.db")


async def test_job_is_blocked_until_a_decision(host, connect, monkeypatch):
    def work():
        job = connect().job(ACTOR, "o")
        with pytest.raises(JobBlockedError, match="'quote'"):
            job.result()
        assert job.resume(changed="run")
        assert job.result() == "11"

    monkeypatch.setattr(server, "STOPPED_GRACE_MS", 0)
    await stopped_order(host)
    await to_thread(work)


@pytest.mark.parametrize(("changed", "text"), [("keep", "10"), ("run", "11")])
async def test_turn_fails_until_a_decision(host, connect, changed, text):
    async def sell(_text):
        price = await quote()
        await step("mail", flaky, "mail")
        return str(price)

    def work():
        turn = connect().conversation("seller", "ann").submit("tea")
        with pytest.raises(ConnectionError):
            turn.result()
        deploy(1)
        assert turn.resume()
        with pytest.raises(JobFailedError, match="'quote'"):
            turn.result()
        assert (turn.status().state, "'quote'" in turn.status().difference) == ("failed", True)
        assert turn.resume(changed=changed)
        assert turn.result().text == text

    await conversations.host(host, sell, name="seller", adapter=FunctionAdapter)
    await to_thread(work)


async def test_tool_is_told_that_a_job_is_blocked(host, monkeypatch):
    async def report(_text):
        try:
            return await step("look", host.job(ACTOR, "o").result)
        except JobBlockedError:
            return "It is blocked"

    monkeypatch.setattr(server, "STOPPED_GRACE_MS", 0)
    await stopped_order(host)
    await conversations.host(host, report, name="reporter", adapter=FunctionAdapter)
    turn = await conversations.Conversation(host, "reporter", "ann").submit("Where is my order?")
    assert (await turn.result(20)).text == "It is blocked"
