"""After an agent is forgotten, no table or key of the store has its id."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription
from autogen_core.exceptions import UndeliverableException

from tests.integration.state.dumps import dump
from tests.integration.state.stored import opened
from tests.support.clusters import eventually, within
from tests.support.effort import soak
from tests.support.internals import limit_scheduler
from zmqagents import concurrency, persistent, step
from zmqagents.runtime.administration import messages as admin
from zmqagents.runtime.durable import retention
from zmqagents.runtime.durable.store.storage import MessageStore

pytestmark = pytest.mark.integration

ANN = AgentId("diary", "ann-secret")
BOB = AgentId("diary", "bob")
KINDS = b"message/", b"position/", b"journal/", b"receipt/", b"@expire/", b"pin/", b"backlog/"


@type_subscription("notes")
@persistent(expire_s=3_600)
@concurrency(per_agent=1)
class Diary(RoutedAgent):
    def __init__(self):
        super().__init__("")
        self.pages = []

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        if message == "publish":
            await self.publish_message(1, TopicId("notes", "bob"))
            await step("write", asyncio.sleep, 0)
        elif message == "hang":
            await asyncio.Event().wait()
        self.pages.append(message * 20_000)  # in chunks
        return message

    @event
    async def on_note(self, message: int, ctx: MessageContext) -> None:
        self.pages.append(message)

    async def save_state(self):
        return {"pages": self.pages}

    async def load_state(self, state):
        self.pages = state["pages"]


def traces(url, agent):
    return [(table, row[:200]) for table, row in dump(url) if str(agent).encode() in row]


@pytest.fixture
async def host(cluster, engine_url, monkeypatch):
    """It has stored each kind of record for Ann."""
    limit_scheduler(monkeypatch, max_waiting_per_agent=2, max_in_flight_per_agent=2, page_size=2, sweep_s=0.05)
    monkeypatch.setattr(admin, "NOTICE_WAIT_S", 0.5)
    runtime = await cluster.host(Diary, state=engine_url, drain_timeout_s=0.05)
    for agent in (ANN, BOB):
        await within(runtime.send_message("call", agent, message_id="once"))
    await within((await runtime.submit("publish", ANN)).result())
    await within(runtime.publish_message(2, TopicId("notes", ANN.key), message_id="note", durable=True))
    await runtime.remind(ANN, "later", in_s=3_600)
    await eventually(lambda: not any(b"\x1fevent\x1f" in row for _, row in dump(engine_url)))
    for text in ("hang", *["queued"] * 12):
        await runtime.submit(text, ANN)
    await eventually(lambda: all(any(kind in row for _, row in traces(engine_url, ANN)) for kind in KINDS))
    return runtime


@pytest.mark.parametrize("by", ["runtime, retired", "command", *soak("runtime", "command, retired")])
async def test_forgotten_agent_leaves_its_id_nowhere(cluster, host, engine_url, monkeypatch, by):
    if by != "runtime":  # the home itself need not wait for its marker
        monkeypatch.setattr(retention, "MARKER_RENEWAL_MS", 0)
    runtime = host
    if "retired" in by:
        await host.stop()
        runtime = await cluster.host(state=engine_url, discovery_timeout_s=0.05)
    if "runtime" in by:
        await within(runtime.forget(ANN))
    else:
        async with opened(engine_url) as store:
            await admin.forget(store, MessageStore(store), str(ANN))
    await runtime.stop()
    assert traces(engine_url, ANN) == []
    assert traces(engine_url, BOB)


async def test_agent_of_an_unknown_type_is_still_an_error(cluster, tmp_path):
    runtime = await cluster.host(state=f"sqlite://{tmp_path}/state.db", discovery_timeout_s=0.05)
    with pytest.raises(UndeliverableException):
        await runtime.forget(ANN)
