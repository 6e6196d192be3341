"""A declaration that can't have its effect gets one warning, and its correct twins get none."""

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, event, message_handler, rpc, type_subscription

from tests.support.mistakes import IGNORED_EVENTS, IMMOVABLE, NOT_PERSISTED, messages_named
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import concurrency, persistent
from zmqagents.conversations import FunctionAdapter, host


class Billing(RoutedAgent):
    def __init__(self):
        super().__init__("Bills")

    async def save_state(self):
        return {}

    async def load_state(self, state):
        pass


async def reply(text: str) -> str:
    return text


def handler(decorate):
    async def on_order(self, message: int, ctx: MessageContext) -> None:
        pass

    return decorate(on_order)


async def register(runtime, decorate, **members):
    cls = decorate(type("Billing", (Billing,), members))
    await cls.register(runtime, "billing", cls)


@pytest.fixture(autouse=True)
def _no_choice_of_store(monkeypatch):
    monkeypatch.delenv("ZMQAGENTS_STATE", raising=False)


@pytest.mark.parametrize("decorate", [persistent(), persistent(every_s=5)])
async def test_persistent_without_a_store_is_named(wired, caplog, decorate):
    await register(await wired.host(), decorate)
    [warning] = caplog.messages
    assert messages_named(caplog, NOT_PERSISTED) == [warning]
    assert "'billing' is not persisted, so its agents restart empty: give this process a store" in warning


@pytest.mark.parametrize("decorate", [persistent(False), persistent(version=2), persistent(expire_s=60)])
async def test_options_that_work_without_a_store_get_no_warning(wired, caplog, decorate):
    await register(await wired.host(), decorate)
    assert caplog.messages == []


async def test_choice_of_memory_gets_no_warning(wired, caplog, monkeypatch):
    monkeypatch.setenv("ZMQAGENTS_STATE", "memory")
    await register(await wired.host(), persistent())
    assert caplog.messages == []


async def test_hosted_agent_needs_no_store(wired, caplog):
    await host(await wired.host(), reply, name="desk", adapter=FunctionAdapter)
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("limits", "warnings"), [({}, 1), ({"per_agent": 1}, 1), ({"per_process": 2}, 0), ({"per_cluster": 2}, 0)]
)
async def test_movable_needs_slots(wired, caplog, limits, warnings):
    await register(await wired.host(state=MemoryRecordStore(RecordData())), concurrency(movable=True, **limits))
    text = "movable=True moves no active agent of 'billing', because only agents that wait for a slot move"
    assert [text in message for message in messages_named(caplog, IMMOVABLE)] == [True] * warnings


async def test_conversations_are_movable_without_slots(wired, caplog):
    runtime = await wired.host(state=MemoryRecordStore(RecordData()))
    await host(runtime, reply, name="desk", adapter=FunctionAdapter, movable=True)
    assert caplog.messages == []


def never(message, ctx):
    return False


@pytest.mark.parametrize(
    ("decorators", "warnings"),
    [
        pytest.param([rpc], 1, id="rpc"),
        pytest.param([rpc(match=never), rpc], 1, id="two rpcs"),
        pytest.param([], 0, id="another class"),
        pytest.param([rpc, event], 0, id="both"),
        pytest.param([rpc, event(match=never)], 0, id="filtered event"),
        pytest.param([message_handler(match=lambda _, ctx: ctx.is_rpc)], 0, id="filtered message"),
    ],
)
async def test_event_that_only_rpc_keeps_out_is_named_once(wired, caplog, decorators, warnings):
    runtime = await wired.host()
    handlers = {f"on_{number}": handler(decorate) for number, decorate in enumerate(decorators)}
    await register(runtime, type_subscription("orders"), **handlers)
    for user in "ann", "bob":
        await runtime.publish_message(1, TopicId("orders", user))
    await runtime.stop_when_idle()
    assert len(messages_named(caplog, IGNORED_EVENTS)) == warnings
