"""``expire_s`` deletes agents that are unused, and no others."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.conformance.speakers import Speaker
from tests.support.clusters import eventually, within
from tests.support.internals import registry_of
from zmqagents import persistent
from zmqagents.agentchat import RemoteAgent, host
from zmqagents.state.clock import StoreClock

pytestmark = pytest.mark.integration

DAY_S = 86_400


class Notes(RoutedAgent):
    def __init__(self):
        super().__init__("")
        self.text, self.released = "", asyncio.Event()

    @rpc
    async def add(self, message: str, ctx: MessageContext) -> str:
        if message == "wait":
            await self.released.wait()
        self.text += message
        return self.text

    async def save_state(self):
        return {"text": self.text}

    async def load_state(self, state):
        self.text = state["text"]


@persistent(expire_s=10 * DAY_S)
class Expiring(Notes):
    pass


@pytest.fixture
def store(engine_url):
    return engine_url


@pytest.fixture
def pass_days(monkeypatch):
    """Advances the stores' clocks."""
    monkeypatch.setattr("zmqagents.runtime.durable.housekeeping.MAX_AGENT_EXPIRY_S", 0.02)
    days, now_us = [], StoreClock.now_us
    monkeypatch.setattr(StoreClock, "now_us", lambda clock: now_us(clock) + sum(days) * DAY_S * 10**6)
    return days.append


def note(runtime, key, text):
    return within(runtime.send_message(text, AgentId("expiring", key)))


async def stored_are(read, prefix, keys):
    while {one.key.removeprefix(prefix) for one in await read(prefix, "", 100)} != keys:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def test_only_unused_agents_expire(cluster, store, pass_days):
    runtime, _ = [await cluster.host(Expiring, state=store) for _ in range(2)]
    await runtime.wait_for_agents("expiring", 2)
    for key in ("idle", "large", "read", "reminded"):
        await note(runtime, key, "a" * (1 << 20 if key == "large" else 1))
    await runtime.remind(AgentId("expiring", "reminded"), "b", in_s=100 * DAY_S)
    pass_days(9)
    await note(runtime, "read", "")
    pass_days(3)
    stored = registry_of(runtime).store
    await within(stored_are(stored.rows, "expiring/", {"read", "reminded"}))
    await within(stored_are(stored.list_records, "@expire/expiring/", {"read", "reminded"}))
    assert [await note(runtime, key, "c") for key in ("idle", "read", "reminded")] == ["c", "ac", "ac"]


async def test_agent_with_a_long_handler_does_not_expire(cluster, store, pass_days):
    runtime = await cluster.host(Expiring, state=store)
    await note(runtime, "busy", "a")
    running = asyncio.create_task(note(runtime, "busy", "wait"))
    await note(runtime, "idle", "a")
    pass_days(12)
    await within(stored_are(registry_of(runtime).store.rows, "expiring/", {"busy"}))
    await within(stored_are(registry_of(runtime).store.list_records, "@expire/expiring/", {"busy"}))
    registry_of(runtime).catalog.instances["expiring/busy"].released.set()
    assert await running == "await"


async def test_clock_of_older_rows_starts_when_expiry_is_turned_on(cluster, there, store, pass_days):
    await Notes.register(there, "expiring", Notes)
    await asyncio.gather(note(there, "idle", "a"), note(there, "back", "a"))
    await within(there.close())
    pass_days(30)
    runtime = await cluster.host(Expiring, state=store)
    await within(stored_are(registry_of(runtime).store.list_records, "@expire/expiring/", {"idle", "back"}))
    pass_days(9)
    assert await note(runtime, "back", "b") == "ab"
    pass_days(3)
    await within(stored_are(registry_of(runtime).store.rows, "expiring/", {"back"}))


async def test_conversation_expires_without_a_store(cluster):
    runtime = await cluster.host()
    await host(runtime, lambda: Speaker("ann"), expire_s=0.1)
    for _ in range(2):
        result = await within(RemoteAgent(runtime, "ann", conversation="c").run(task="one"))
        assert result.messages[-1].content == "ann 1"
        await eventually(lambda: not registry_of(runtime).catalog.instances)
