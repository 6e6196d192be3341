"""Work ends although a client that its handler has left open cancels each ``await``, as MCP's does after a failure."""

import asyncio
from contextlib import suppress

import anyio
import pytest
from autogen_core import MessageContext, TopicId, event, type_subscription

from tests.support.clusters import within
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, calls, reach, script, signalled
from zmqagents import RemoteCallError, Retry, step, wait_for_signal

TWICE = Retry(attempts=2, backoff_s=0.1)
each_agent = pytest.mark.parametrize("agent", [ACTOR, SOLOIST], ids=str)


def open_client():
    calls["client"] += 1
    return anyio.CancelScope().__enter__()


async def lose_connection(_=None):
    open_client().cancel()
    await asyncio.Event().wait()


async def lose_it_in_a_step(_):
    await step("search", lose_connection)


async def raise_another_error(_):
    with suppress(asyncio.CancelledError):
        await lose_connection()
    raise ConnectionError("the MCP client has failed")


async def carry_on(agent):
    with suppress(asyncio.CancelledError):
        await lose_connection()
    agent.notes.append("done")


async def lose_it_during_the_commit(agent):
    asyncio.get_running_loop().call_soon(open_client().cancel)
    agent.notes.append("done")


async def read_notes(agent):
    return agent.notes


@each_agent
@pytest.mark.parametrize("handler", [lose_connection, lose_it_in_a_step, raise_another_error])
async def test_job_follows_its_retry_and_fails(host, agent, handler):
    job = await host.submit(script(handler), agent, retry=TWICE)
    with pytest.raises(ConnectionError, match="MCP client"):
        await within(job.result())
    assert ((await job.status()).attempts, calls["client"]) == (2, 2)


@each_agent
@pytest.mark.parametrize("handler", [carry_on, lose_it_during_the_commit])
async def test_job_that_returns_succeeds_once(host, agent, handler):
    await within((await host.submit(script(handler), agent)).result())
    assert (await host.send_message(script(read_notes), agent), calls["client"]) == ("['done']", 1)


async def test_retry_succeeds_without_the_changes_of_the_failed_attempt(host):
    async def recover(agent):
        agent.notes.append("begun")
        if not calls["client"]:
            await lose_connection()
        return agent.notes

    assert await within((await host.submit(script(recover), SOLOIST, retry=TWICE)).result()) == "['begun']"


async def test_job_fails_after_a_wait(host):
    async def wait_first(_):
        await wait_for_signal("go")
        await lose_connection()

    status = await reach(await signalled(host, wait_first), "failed")
    assert (status.last_error.partition(":")[0], calls["client"]) == ("ConnectionError", 1)


async def test_job_times_out_although_that_breaks_its_client(host):
    async def hang(_):
        client = open_client()
        try:
            await asyncio.Event().wait()
        finally:
            client.cancel()

    status = await reach(await host.submit(script(hang), ACTOR, attempt_timeout_s=1), "failed")
    assert (status.last_error.partition(":")[0], calls["client"]) == ("TimeoutError", 1)


@each_agent
@pytest.mark.parametrize(("handler", "runs"), [(lose_connection, 8), (raise_another_error, 8), (carry_on, 1)])
async def test_reminder_gets_its_usual_attempts(host, agent, handler, runs):
    await host.remind(agent, script(handler))
    await asyncio.sleep(200)
    assert (calls["client"], await host.reminders(agent)) == (runs, [])


@each_agent
async def test_call_fails_and_its_agent_takes_the_next(caller, agent):
    with pytest.raises(RemoteCallError):
        await within(caller.send_message(script(lose_connection), agent))
    assert await within(caller.send_message(script(read_notes), agent)) == "[]"


@each_agent
async def test_call_that_returns_gets_its_response(caller, agent):
    assert await within(caller.send_message(script(carry_on), agent)) == "None"


@pytest.mark.parametrize(("handler", "dead_letters"), [(lose_connection, 1), (carry_on, 0)])
async def test_event_is_a_dead_letter_unless_its_handler_returns(start_host, handler, dead_letters):
    @type_subscription("news")
    class Reader(Actor):
        @event
        async def on_news(self, message: int, ctx: MessageContext) -> None:
            await handler(self)

    host = await start_host(Reader)
    await host.publish_message(1, TopicId("news", "1"), durable=True)
    await asyncio.sleep(20)
    assert (calls["client"], host.dead_letters_count) == (1, dead_letters)
