"""A declaration that can't have its effect is refused or gets one warning, and its correct twins are accepted."""

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, message_handler, rpc, type_subscription

from tests.support.clusters import eventually
from tests.support.internals import registry_of
from tests.support.mistakes import IGNORED_EVENTS, IMMOVABLE, messages_named
from tests.twins.records import MemoryRecordStore, RecordData
from tests.twins.store import MemoryStore
from zmqagents import ConfigError, concurrency, persistent
from zmqagents.conversations import FunctionAdapter, host
from zmqagents.testing import AgentCluster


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
async def test_persistent_without_a_store_is_refused(wired, decorate):
    runtime = await wired.host()
    with pytest.raises(ConfigError, match="Billing of agent type 'billing' is @persistent, but this process has no st"):
        await register(runtime, decorate)
    await register(runtime, persistent(False))


async def test_persistent_instance_without_a_store_is_refused(wired):
    cls = persistent()(type("Billing", (Billing,), {}))
    with pytest.raises(ConfigError, match="has no store"):
        await cls().register_instance(await wired.host(), AgentId("billing", "ann"))


async def test_persistent_class_of_a_factory_is_refused_at_each_activation(wired):
    runtime = await wired.host()
    await runtime.register_factory("billing", persistent()(type("Billing", (Billing,), {})))
    for _ in range(2):
        with pytest.raises(ConfigError, match="has no store"):
            await runtime.agent_metadata(AgentId("billing", "ann"))


async def test_runtime_for_tests_needs_no_store(caplog):
    async with AgentCluster() as cluster:
        await register(cluster.runtime(), persistent())
    assert caplog.messages == []


async def test_expiry_of_stored_states_is_refused_if_the_store_has_no_records(wired):
    with pytest.raises(ConfigError, match="has expire_s, but its stored states would never expire"):
        await register(await wired.host(state=MemoryStore()), persistent(expire_s=60))


async def test_agent_that_is_not_persisted_expires_with_any_store(wired):
    runtime = await wired.host(state=MemoryStore())
    await register(runtime, persistent(False, expire_s=1))
    await runtime.agent_metadata(AgentId("billing", "ann"))
    await eventually(lambda: not registry_of(runtime).catalog.instances)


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
