"""A hosted agent's tool calls a persisted agent, and its worker ends before the tool's result is stored."""

from contextlib import suppress

import pytest

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import SOLOIST, Actor, Soloist, calls, paid, script
from tests.unit.runtime.durable.workers import gates
from zmqagents import JobConflictError, JobFailedError, step
from zmqagents.conversations import Conversation, host, tool_call_key

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("framework", [*shops.FRAMEWORKS, shops.openai_agents])]


async def pay(_):
    return await paid("payment")


async def by_call(runtime, message):
    return await runtime.send_message(message, SOLOIST)


async def by_named_call(runtime, message):
    return await runtime.send_message(message, SOLOIST, message_id=tool_call_key())


async def by_job(runtime, message):
    return await (await runtime.submit(message, SOLOIST, job_id=tool_call_key())).result()


@pytest.fixture(params=["kill", "stop"])
def deploy(request, framework, start_host, kill, tmp_path, monkeypatch):
    """Returns the number of payments and the turn's warnings, if each release's tool adds these fields."""
    monkeypatch.setattr(Log, "folder", tmp_path)

    async def start_worker(send, fields, gate):
        async def charge() -> str:
            """Charges the customer."""
            needs_step = framework is shops.langgraph and send is not by_job  # a graph's tools are no steps
            await (step("pay", paying) if needs_step else paying())
            return "<charged>"

        async def paying():
            await send(worker, f"{script(pay)} {fields}")
            await gates[gate].wait()

        worker = await start_host(Actor, drain_timeout_s=0)
        await host(worker, framework([charge]), name="shop")
        return worker

    async def deploy(send, old_fields, new_fields, *, stops_with=None):
        chat = Conversation(await start_host(Soloist), "shop", "ann")
        old = await start_worker(send, old_fields, "old")
        turn = await chat.submit(plan("Hi", [call("charge")]))
        await eventually(lambda: "old" in gates)
        if request.param == "kill":
            kill(old)
        else:
            await old.stop()
        gates["new"].set()
        await start_worker(send, new_fields, "new")
        if stops_with is not None:
            with pytest.raises(JobFailedError, match=stops_with):
                await turn.result()
            assert calls["payment"] == 1
            await turn.resume(changed="run")
        assert (await turn.result()).text == "Heard Hi <charged>"
        return calls["payment"], (await turn.status()).warnings

    return deploy


@pytest.mark.parametrize("send", [by_call, by_named_call])
async def test_call_with_the_same_message_is_applied_once(deploy, send):
    assert await deploy(send, "euros", "euros") == (1, ())


async def test_job_with_the_key_of_the_tool_call_is_applied_once_despite_a_new_field(deploy):
    assert await deploy(by_job, "euros", "euros note") == (1, ())


async def test_call_with_the_key_of_the_tool_call_is_refused_if_it_has_a_new_field(deploy):
    async def by_named_call_or_conflict(runtime, message):
        with suppress(JobConflictError):
            await by_named_call(runtime, message)

    payments, _ = await deploy(by_named_call_or_conflict, "euros", "euros note")
    assert payments == 1


async def test_call_with_another_message_stops_the_turn_until_an_operator_has_it_sent(deploy):
    assert await deploy(by_call, "euros", "euros note", stops_with="another message") == (2, ())
