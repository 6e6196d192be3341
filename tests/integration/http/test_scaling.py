"""Workers join and leave under a backlog of streaming chats, on real processes and PostgreSQL."""

import asyncio
import json
from collections import defaultdict

import httpx
import pytest
from autogen_core import AgentId

from tests.integration.http.ai_sdk_clients import chat_request
from tests.support.clusters import within
from zmqagents.http import create_app

pytest.importorskip("pydantic_ai")
pytestmark = [pytest.mark.integration, pytest.mark.slow]

SLOTS = 2


def chats_of(agent, prefix, count=6):
    return [(agent, f"{prefix}{number}") for number in range(count)]


class Users:
    """Chat as ``useChat`` does, and check that each answer is complete and knows all earlier prompts in order."""

    def __init__(self, runtime, client):
        self.runtime = runtime
        self.client = client
        self.prompts = defaultdict(list)
        self.workers = {}
        """By chat and prompt: the worker that has answered."""

    async def say(self, prompt, chats):
        """Return a future for the answers, once every turn is stored."""
        answers = asyncio.gather(*(self._stream(prompt, chat) for chat in chats))
        for chat in chats:
            await within(self._stored(prompt, chat))
        return answers

    async def _stored(self, prompt, chat):
        agent, key = chat
        while prompt not in (await self.client.get(f"/ai-sdk/{agent}/{key}")).text:  # noqa: ASYNC110 - a page polls
            await asyncio.sleep(0.05)

    async def _stream(self, prompt, chat):
        agent, key = chat
        self.prompts[chat].append(prompt)
        response = await self.client.post(f"/ai-sdk/{agent}", json=chat_request(prompt, prompt, key))
        lines = [line.removeprefix("data: ") for line in response.text.splitlines() if line.startswith("data: {")]
        chunks = [json.loads(line) for line in lines]
        assert chunks[-1]["type"] == "finish", response.text
        worker, *prompts = "".join(chunk["delta"] for chunk in chunks if chunk["type"] == "text-delta").split()
        assert prompts == self.prompts[chat], response.text
        self.workers[chat, prompt] = worker

    def served_by(self, prompt, chats):
        return {self.workers[chat, prompt] for chat in chats}


@pytest.fixture
async def users(cluster, engine_url):
    runtime = await cluster.host(state=engine_url)
    transport = httpx.ASGITransport(create_app(runtime, conversations=["plain", "movable"], no_login=True))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        yield Users(runtime, client)


@pytest.fixture
def start_worker(cluster, launch, engine_url, tmp_path):
    async def start(name, *, weight=100, holds=None):
        place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
        worker = await launch(
            "scaled_worker",
            runtime={**place, "state": engine_url, "weight": weight},
            name=name,
            holds=holds,
            log=str(tmp_path / "charges"),
        )
        await worker.report("started")
        return worker

    return start


@pytest.mark.parametrize("engine_url", ["postgresql"], indirect=True)
async def test_workers_join_and_leave_under_streaming_chats(users, start_worker, tmp_path):
    running = chats_of("plain", "running", SLOTS) + chats_of("movable", "running", SLOTS)
    staying = chats_of("plain", "used")
    movable = chats_of("movable", "used")
    new = chats_of("plain", "new")
    first = await start_worker("first", weight=0, holds="backlog")  # so every chat gets a new home
    await within(users.runtime.wait_for_agents("movable"))
    await within(await users.say("hello", staying + movable))

    # Out: all slots of the first worker are taken when the second joins.
    held = await users.say("backlog", running)
    await first.all_reports("holding", len(running))
    kept = await users.say("backlog", staying)
    moved = await users.say("backlog", movable + new)
    second = await start_worker("second", holds="goodbye")
    await within(moved)
    await first.ask("release")
    await within(asyncio.gather(held, kept))
    assert users.served_by("backlog", movable + new) == {"second"}
    assert users.served_by("backlog", running + staying) == {"first"}

    # In: the second leaves with open streams and a queue.
    last = await users.say("goodbye", movable + new)
    await second.all_reports("holding", 2 * SLOTS)
    await second.ask("stop")
    await within(last)
    assert users.served_by("goodbye", movable + new) == {"first", "second"}

    charges = (tmp_path / "charges").read_text().split()
    assert len(charges) == len(set(charges)) == len(users.workers)
    for charge in charges:
        agent, key, turn_id = charge.split("/")
        assert (await users.runtime.job(AgentId(agent, key), turn_id).status()).attempts == 1
