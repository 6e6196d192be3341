"""A slow store delays the outcome of finished work, and changes nothing of it. Time is virtual."""

import asyncio

import httpx
import pytest

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.workers import WORKER, Work, gates
from zmqagents.conversations import Conversation, InputRequest
from zmqagents.conversations import host as host_agent
from zmqagents.http import create_app

READ_S = 5


@pytest.fixture
def slow_down(monkeypatch):
    """Each read of a job takes this long from now on, except for the first few."""
    get_records = MemoryRecordStore.get_records
    list_records = MemoryRecordStore.list_records

    def start(quick=0):
        async def delay(keys):
            nonlocal quick
            if any(key.startswith("message/") for key in keys):
                quick -= 1
                await asyncio.sleep(READ_S if quick < 0 else 0)

        async def get_slowly(store, keys):
            await delay(keys)
            return await get_records(store, keys)

        async def list_slowly(store, prefix, after, limit):
            await delay([prefix])
            return await list_records(store, prefix, after, limit)

        monkeypatch.setattr(MemoryRecordStore, "get_records", get_slowly)
        monkeypatch.setattr(MemoryRecordStore, "list_records", list_slowly)

    return start


@pytest.fixture
async def client(caller):
    transport = httpx.ASGITransport(create_app(caller, agents=["worker"], no_login=True))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost/agents/worker/1/jobs/") as client:
        yield client


@pytest.mark.parametrize("failures", [0, 1])
async def test_stream_and_status_have_the_outcome(caller, client, slow_down, failures):
    await caller.submit(Work("a", gate="g", failures=failures), WORKER, job_id="j")
    events = asyncio.create_task(client.get("j/events"))
    await asyncio.sleep(1)
    slow_down()
    gates["g"].set()
    outcome = '"exception":"ConnectionResetError"' if failures else '"response":"A"'

    assert outcome in (await events).text.partition("event: done")[2]
    await asyncio.sleep(READ_S)  # until the home no longer has it in memory
    assert outcome in (await client.get("j")).text


async def test_poll_that_finds_its_job_finished_gets_the_result(caller, slow_down):
    job = await caller.submit(Work("a"), WORKER)
    await asyncio.sleep(READ_S)
    slow_down(quick=1)
    assert await job.result(0) == "A"


async def test_slow_stop_reports_that_it_has_dismissed_the_requests(host, caller):
    class SlowAdapter(KeepingAdapter):
        async def stopped(self, turn):
            await asyncio.sleep(60)
            return await super().stopped(turn)

    async def respond(turn):
        return await turn.ask(InputRequest("which"))

    await host_agent(host, PlainAgent(respond, "asker"), adapter=SlowAdapter)
    chat = Conversation(caller, "asker", "c")
    turn = await chat.submit("a")
    assert (await turn.result()).requests

    assert await turn.cancel(keep=True)
    assert await chat.pending() == []
