"""A state that is loaded before the start yields to the store, with a warning. A later one takes effect."""

import asyncio
import itertools
import json

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler

from tests.support.mistakes import REPLACED_STATE, messages_named

ANN = AgentId("assistant", "ann")
BOB = AgentId("assistant", "bob")


class Assistant(RoutedAgent):
    def __init__(self):
        super().__init__("Remembers")
        self.state = {"said": []}

    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> list:
        self.state["said"] = type(self.state["said"])([*self.state["said"], message])
        return list(self.state["said"])

    async def save_state(self):
        return self.state

    async def load_state(self, state):
        self.state.clear()  # in place, so an earlier result of save_state changes too
        self.state.update(state)


class Stamping(Assistant):
    clock = itertools.count()

    async def save_state(self):
        return {**self.state, "saved_at": next(self.clock)}


@pytest.fixture
def make(wired, tmp_path):
    async def make(cls=Assistant, **settings):
        runtime = wired.make(**{"state": f"sqlite:{tmp_path / 'state.db'}", **settings})
        await cls.register(runtime, "assistant", cls)
        return runtime

    return make


@pytest.fixture
async def stored(make):
    """What ``save_state`` has returned after a run that left the same in the store."""
    async with await make() as runtime:
        for agent in (ANN, BOB):
            await runtime.agent_load_state(agent, {"said": ("stored",), "mood": "calm"})
    return await runtime.save_state()


async def load_all(runtime, state):
    await runtime.load_state({str(ANN): state, str(BOB): state})


async def load_each(runtime, state):
    for agent in (ANN, BOB):
        await runtime.agent_load_state(agent, state)


@pytest.mark.parametrize("load", [load_all, load_each])
async def test_stored_state_wins_with_one_warning_for_the_type(make, stored, caplog, load):
    runtime = await make()
    await load(runtime, {"said": ["loaded"]})
    await runtime.start()
    assert [await runtime.send_message("new", agent) for agent in (ANN, BOB)] == [["stored", "new"]] * 2
    [warning] = caplog.messages
    assert messages_named(caplog, REPLACED_STATE) == [warning]
    assert all(part in warning for part in (str(ANN), "after start()", "no store", "constructor"))


@pytest.mark.parametrize("copy", [dict, lambda state: json.loads(json.dumps(state, sort_keys=True))])
async def test_state_that_equals_the_stored_one_gets_no_warning(make, stored, caplog, copy):
    runtime = await make()
    await runtime.load_state(copy(stored))
    await runtime.start()
    assert await runtime.send_message("new", ANN) == ["stored", "new"]
    assert not caplog.messages


async def test_state_of_an_agent_that_the_store_lacks_takes_effect(make, caplog):
    runtime = await make(Stamping)
    await load_all(runtime, {"said": ["loaded"]})
    await runtime.start()
    assert await runtime.send_message("new", ANN) == ["loaded", "new"]
    assert not caplog.messages


async def test_state_that_the_store_could_not_hold_is_replaced_with_the_warning(make, stored, caplog):
    runtime = await make()
    await load_all(runtime, {"said": [object()]})
    await runtime.start()
    assert await runtime.send_message("new", ANN) == ["stored", "new"]
    assert messages_named(caplog, REPLACED_STATE)


@pytest.mark.parametrize("is_equal", [False, True])
async def test_warning_comes_although_the_agent_lives_in_another_process(make, stored, caplog, is_equal):
    await (await make()).start()
    runtime = await make(weight=0)
    await load_all(runtime, stored[str(ANN)] if is_equal else {"said": ["loaded"]})
    await runtime.start()
    await asyncio.sleep(1)
    assert await runtime.send_message("new", ANN) == ["stored", "new"]
    assert len(messages_named(caplog, REPLACED_STATE)) == (not is_equal)


@pytest.mark.parametrize("load", [load_all, load_each])
async def test_load_waits_for_a_start_that_was_not_awaited(make, stored, caplog, load):
    runtime = await make()
    runtime.start()
    await load(runtime, {"said": ["loaded"]})
    assert await runtime.send_message("new", ANN) == ["loaded", "new"]
    assert not caplog.messages


async def test_load_during_the_start_reaches_an_agent_in_another_process(make, wired):
    await (await make(state=None)).start()
    runtime = await make(state=None, weight=0)
    runtime.start()
    await runtime.agent_load_state(ANN, {"said": ["loaded"]})
    assert await runtime.send_message("new", ANN) == ["loaded", "new"]


@pytest.mark.parametrize("load", [load_all, load_each])
async def test_load_without_a_store_precedes_a_queued_event_as_on_autogens_runtime(make, load):
    runtime = await make(state=None)
    await runtime.add_subscription(TypeSubscription("texts", "assistant"))
    runtime.start()
    await runtime.publish_message("queued", TopicId("texts", BOB.key))
    await load(runtime, {"said": ["loaded"]})
    await runtime.stop_when_idle()
    assert (await runtime.agent_save_state(BOB))["said"] == ["loaded", "queued"]
