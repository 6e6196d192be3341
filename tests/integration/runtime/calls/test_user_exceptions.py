"""No exception from user code ends a task of the runtime, even if it is not an ``Exception``."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import DefaultInterventionHandler, TopicId, TypeSubscription, try_get_known_serializers_for_type
from autogen_core.tool_agent import ToolException

from tests.support.agents import Counter, Echo, agent
from tests.support.clusters import eventually, within
from tests.support.messages import Number, Text
from zmqagents import RemoteCallError, SerializationError, StateError

pytestmark = pytest.mark.integration

KINDS = [ToolException, SystemExit, asyncio.CancelledError]
REPORTED = (ToolException, SystemExit, RemoteCallError)
TOPIC = TopicId("numbers", "default")


@pytest.fixture(params=KINDS)
def fail(request):
    def fail(*_, **__):
        raise request.param("id", "failed", "name")

    return fail


async def assert_works(caller):
    assert await within(caller.send_message(Text("hi"), agent("echo"))) == Text("hi")


@pytest.mark.parametrize("method", ["on_send", "on_response"])
async def test_intervention_handler_fails_only_its_message(cluster, fail, method):
    async def intervene(self, message, **_):
        return fail() if isinstance(message, Number) else message

    handler = type("Failing", (DefaultInterventionHandler,), {method: intervene, "on_publish": intervene})()
    host = await cluster.host(Echo, Counter, intervention_handlers=[handler], intervene_incoming=True)
    for caller in (host, await cluster.host()):
        await caller.publish_message(Number(1), TOPIC)
        with pytest.raises(REPORTED):
            await caller.send_message(Number(1), agent("counter"))
        await assert_works(caller)


async def test_factory_or_handler_fails_only_its_call_or_stream(cluster, fail, monkeypatch):
    async def slow_factory():
        await asyncio.sleep(0)
        fail()

    monkeypatch.setattr(Counter, "on_message_impl", fail)
    host = await cluster.host(Echo, Counter)
    await Counter.register(host, "quick", fail)
    await Counter.register(host, "slow", slow_factory)
    for caller in (host, await cluster.host()):
        for agent_type in ("counter", "quick", "slow"):
            with pytest.raises(REPORTED):
                await caller.send_message(Number(1), agent(agent_type))
            async with caller.stream(Number(1), agent(agent_type)) as parts:
                with pytest.raises(REPORTED):
                    await parts.answer()
        await assert_works(caller)


@pytest.mark.parametrize("method", ["serialize", "deserialize"])
async def test_serializer_fails_only_its_message(cluster, fail, method):
    [plain] = try_get_known_serializers_for_type(Number)
    names = ("type_name", "data_content_type", "serialize", "deserialize")
    host = await cluster.host(Echo, Counter)
    host.add_message_serializer(type("Failing", (), {name: getattr(plain, name) for name in names} | {method: fail})())
    await host.add_subscription(TypeSubscription(TOPIC.type, "counter"))
    caller = await cluster.host()
    await caller.publish_message(Number(1), TOPIC)
    with pytest.raises(SerializationError):
        await caller.send_message(Number(1), agent("counter"), timeout_s=30)
    await assert_works(caller)
    await within(caller.stop_when_idle())


async def test_callbacks_are_logged(cluster, fail, caplog, monkeypatch):
    begun = asyncio.Event()

    async def wait(self, message, ctx):
        ctx.cancellation_token.add_callback(fail)
        begun.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(Counter, "on_message_impl", wait)
    host, caller = await cluster.pair(Echo, Counter, on_dead_letter=fail, cancel_grace_s=0)
    await host.add_subscription(type("Failing", (TypeSubscription,), {"is_match": fail})("any", "echo"))
    await host.publish_message(Number(1), TOPIC)
    call = asyncio.create_task(caller.send_message(Number(1), agent("counter")))
    await within(begun.wait())
    call.cancel()
    await eventually(lambda: len([record for record in caplog.records if record.exc_info]) == 3)
    await assert_works(caller)


@pytest.mark.parametrize("method", ["save_state", "load_state", "close"])
async def test_agent_that_fails_during_migration_delays_no_other(cluster, fail, method, monkeypatch):
    usual = getattr(Counter, method)
    old = await cluster.host(Counter)
    for key in ("bad", "good"):
        await old.send_message(Number(1), agent("counter", key))
    new = await cluster.host(Counter)
    await old.wait_for_agents("counter", 2)
    with monkeypatch.context() as patch:
        patch.setattr(Counter, method, lambda self, *state: fail() if self.id.key == "bad" else usual(self, *state))
        await within(old.stop())
        assert await new.send_message(Number(1), agent("counter", "good")) == Number(2)
        assert await new.send_message(Number(1), agent("counter", "bad")) == Number(1 + (method == "close"))


async def test_save_state_fails_only_its_commit(cluster, fail, monkeypatch, tmp_path):
    host = await cluster.host(Counter, state=f"sqlite:///{tmp_path}/state.db")
    with monkeypatch.context() as patch:
        patch.setattr(Counter, "save_state", fail)
        with pytest.raises(StateError):
            await host.send_message(Number(1), agent("counter"), timeout_s=30)
    assert await within(host.send_message(Number(2), agent("counter"))) == Number(2)
