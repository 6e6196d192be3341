"""A state that is loaded before the start is stored, or refused if another is. A later one takes effect."""

import itertools
import json

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler

from zmqagents import ConfigError, persistent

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
async def test_start_is_refused_if_another_state_is_stored(make, stored, load):
    runtime = await make()
    await load(runtime, {"said": ["loaded"]})
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"assistant/ann .* after start\(\).* state=None.* constructor"):
            await runtime.start()
    async with await make() as runtime:
        assert await runtime.send_message("new", ANN) == ["stored", "new"]


async def test_refused_start_stores_nothing(make, stored):
    new = AgentId("assistant", "new")
    runtime = await make()
    await runtime.load_state({str(agent): {"said": ["loaded"]} for agent in (new, ANN)})
    with pytest.raises(ConfigError):
        await runtime.start()
    async with await make() as runtime:
        assert await runtime.send_message("new", new) == ["new"]


async def test_state_that_equals_the_migrated_stored_one_is_accepted(make, stored):
    cls = persistent(version=2, migrate=lambda state, _: {"said": state["said"]})(type("Newer", (Assistant,), {}))
    runtime = await make(cls)
    await load_all(runtime, {"said": ["stored"]})
    await runtime.start()
    assert await runtime.send_message("new", ANN) == ["stored", "new"]


@pytest.mark.parametrize("copy", [dict, lambda state: json.loads(json.dumps(state, sort_keys=True))])
async def test_state_that_equals_the_stored_one_is_accepted(make, stored, caplog, copy):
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


async def test_state_that_the_store_could_not_hold_is_a_different_one(make, stored):
    runtime = await make()
    await load_all(runtime, {"said": [object()]})
    with pytest.raises(ConfigError, match="a different one"):
        await runtime.start()


async def test_state_takes_effect_although_the_agent_lives_in_another_process(make):
    await (await make()).start()
    runtime = await make(weight=0)
    await load_all(runtime, {"said": ["loaded"]})
    await runtime.start()
    assert await runtime.send_message("new", ANN) == ["loaded", "new"]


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
