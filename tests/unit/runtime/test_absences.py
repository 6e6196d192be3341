"""What a worker does and logs after the others have declared it dead, and what they log about one that has gone."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, message_handler, type_subscription

from tests.support.clusters import eventually, node_of
from tests.twins.clock import block_loop
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import PeerLost, concurrency
from zmqagents.runtime.wiring import DEATH_WARNING_S

ANN, BOB, BLOCKER = (AgentId("diary", key) for key in ("ann", "bob", "blocker"))


@type_subscription("notes")
@concurrency(per_agent=1, per_process=1)
class Diary(RoutedAgent):
    def __init__(self, gate):
        super().__init__("Keeps notes")
        self.gate = gate
        self.notes = []

    @message_handler
    async def on_note(self, message: str, ctx: MessageContext) -> str:
        if message == "block":
            await self.gate.wait()
        self.notes.append(message)
        return " ".join(self.notes)

    async def save_state(self):
        return {"notes": self.notes}

    async def load_state(self, state):
        self.notes = state["notes"]


class Office:
    """A worker, and a caller that can take its agents over."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.gate = asyncio.Event()

    async def start(self, order=("caller", "worker"), **limits):
        store = MemoryRecordStore(RecordData())
        for name in order:
            setattr(self, name, await self.cluster.host(instance_id=name, state=store, concurrency={"diary": limits}))
            await asyncio.sleep(1)
        await self.register(self.worker)
        await self.caller.wait_for_agents("diary")

    async def register(self, runtime):
        await Diary.register(runtime, "diary", lambda: Diary(self.gate))

    async def freeze(self):
        self.cluster.stop_heartbeats(self.worker)
        self.cluster.hub.freeze(node_of(self.worker).node_id)
        await eventually(lambda: not self.caller.peers())

    async def thaw(self):
        self.cluster.hub.thaw(node_of(self.worker).node_id)
        await eventually(self.caller.peers)

    async def take_ann_over(self):
        """Freeze the worker with queued calls for Ann and Bob, and continue only Ann elsewhere."""
        for agent in (ANN, BOB):
            await self.caller.send_message("first", agent)
        sent = ("block", BLOCKER), ("old", ANN), ("old", ANN), ("old", BOB)
        calls = asyncio.gather(*(self.caller.send_message(*call) for call in sent), return_exceptions=True)
        await asyncio.sleep(0.1)
        await self.freeze()
        assert set(map(type, await calls)) == {PeerLost}
        await self.register(self.caller)
        await asyncio.sleep(15)
        await self.caller.send_message("new", ANN)

    async def free_slot(self):
        self.gate.set()
        await asyncio.sleep(1)

    async def notes(self):
        return [await self.caller.send_message("last", agent) for agent in (ANN, BOB)]


@pytest.fixture
def office(wired):
    return Office(wired)


@pytest.mark.parametrize("order", [("caller", "worker"), ("worker", "caller")], ids=["younger", "older"])
async def test_returning_worker_drops_only_the_abandoned_calls_of_agents_that_were_taken_over(office, caplog, order):
    await office.start(order)
    await office.take_ann_over()
    await office.thaw()
    await office.free_slot()
    assert await office.notes() == ["first new last", "first old last"]
    assert caplog.text.count("a queued call to diary/ann will not run") == 1


async def test_resumed_worker_drops_them_before_it_has_learned_of_its_death(office):
    await office.start()
    await office.take_ann_over()
    block_loop(5)
    await office.free_slot()
    await office.thaw()
    assert await office.notes() == ["first new last", "first old last"]


async def test_returning_worker_runs_them_all_if_the_program_says_so(office):
    await office.start(drop_abandoned=False)
    await office.take_ann_over()
    await office.thaw()
    await office.free_slot()
    assert await office.notes() == ["first new old old last", "first old last"]


async def test_worker_warns_once_a_minute_that_it_was_declared_dead(office, caplog):
    await office.start()
    counts = []
    for pause_s in (1, DEATH_WARNING_S, 1):
        await office.freeze()
        await office.thaw()
        await asyncio.sleep(pause_s)
        counts.append(sum(text.startswith("worker (") and "was declared dead" in text for text in caplog.messages))
    assert counts == [1, 1, 2]


@pytest.mark.parametrize("fate", ["left", "was lost"])
async def test_warning_of_unfinished_events_names_the_peer_and_its_fate(office, wired, caplog, fate):
    await office.start()
    label = node_of(office.caller).label(node_of(office.worker).node_id)
    await office.caller.publish_message("block", TopicId("notes", "ann"))
    await asyncio.sleep(0.1)
    if fate == "left":
        await office.worker.stop()
    else:
        wired.kill(office.worker)
    await eventually(lambda: f"{label} {fate} with 1 event unfinished" in caplog.text)
    assert "declared dead" not in caplog.text
