"""During a deploy, a message that only the new host handles fails, waits or is a dead letter, but never vanishes."""

import asyncio
from dataclasses import dataclass, make_dataclass

import pytest
from autogen_core import (
    AgentId,
    DefaultInterventionHandler,
    MessageContext,
    RoutedAgent,
    TopicId,
    TypeSubscription,
    message_handler,
)
from autogen_core.exceptions import UndeliverableException

from tests.support.clusters import eventually, node_of, within
from tests.support.mistakes import messages_named
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import JsonSerializer, placement
from zmqagents.runtime.durable.store.storage import message_of
from zmqagents.runtime.schema import MESSAGE

ANN, DESK, ORDERS = AgentId("cart", "ann"), AgentId("desk", "1"), TopicId("orders", "ann")
REGISTRATIONS = ["class", "factory", "instance"]

handled = []
Unreadable = make_dataclass("Voucher", [])  # no module has this name, so only a new host can decode it


@dataclass
class Refund: ...


class Old(RoutedAgent):
    """It has no ``save_state``, so it can't migrate once it has run."""

    def __init__(self):
        super().__init__("A cart")

    @message_handler
    async def on_item(self, message: str, ctx: MessageContext) -> str:
        return message


class New(Old):
    @message_handler
    async def on_refund(self, message: Refund | Unreadable, ctx: MessageContext) -> str:
        handled.append(message)
        return "refunded"


class Desk(Old):
    """It is persisted, so it has an outbox."""

    async def save_state(self):
        return {}

    async def load_state(self, state): ...

    @message_handler
    async def on_order(self, message: bool, ctx: MessageContext) -> str | None:
        if message:
            return await self.send_message(Refund(), ANN)
        return await self.publish_message(Refund(), ORDERS)


@pytest.fixture(autouse=True)
def _reset():
    handled.clear()


@pytest.fixture
def data():
    return RecordData()


@pytest.fixture
def start(wired, data):
    async def start(cls, registration="class", agent=ANN, **settings):
        host = wired.make(state=MemoryRecordStore(data), **settings)
        host.add_message_serializer(JsonSerializer(Refund))
        if cls.__name__ == "New":
            host.add_message_serializer(JsonSerializer(Unreadable))
        if registration == "class":
            await cls.register(host, "cart", cls)
        elif registration == "factory":
            await host.register_factory("cart", lambda: cls())  # noqa: PLW0108 - it hides the class
        else:
            await cls().register_instance(host, agent)
        await host.add_subscription(TypeSubscription("orders", "cart"))
        await within(host.start())
        await asyncio.sleep(1)  # of virtual time, for every process to learn of it
        return host

    return start


@pytest.fixture
def deploy(start, monkeypatch):
    async def deploy(registration="class", old_class=Old, **settings):
        """Return an old host, on which the agent has run, once a new one has joined."""
        old = await start(old_class, registration, **settings)
        await within(old.send_message("tea", ANN))
        await start(New, registration)
        monkeypatch.setitem(globals(), "Old", New)  # a new process has new code under the class's name
        return old

    return deploy


def stored(data):
    return [message_of(record) for key, record in data.records.items() if key.startswith(MESSAGE.prefix)]


async def stream(runtime, message):
    async with runtime.stream(message, ANN) as parts:
        return [part async for part in parts]


@pytest.mark.parametrize("registration", REGISTRATIONS)
@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("is_stream", [True, False])
async def test_call_fails_unexecuted(wired, deploy, registration, is_local, is_stream):
    old = await deploy(registration)
    caller = old if is_local else await wired.host()
    with pytest.raises(UndeliverableException, match="no handler for 'Refund'") as raised:
        await within(stream(caller, Refund()) if is_stream else caller.send_message(Refund(), ANN))
    assert raised.value.executed is False


@pytest.mark.parametrize("registration", REGISTRATIONS)
async def test_call_that_the_old_host_cannot_decode_fails_alike(wired, deploy, registration):
    _, caller = await deploy(registration), await wired.host()
    with pytest.raises(UndeliverableException, match="no handler for 'Voucher'") as raised:
        await within(caller.send_message(Unreadable(), ANN))
    assert raised.value.executed is False


async def test_call_fails_for_an_agent_that_its_factory_has_yet_to_construct(deploy):
    old = await deploy("factory")
    node = node_of(old)
    key = next(str(number) for number in range(1_000) if node.directory.home(f"cart/{number}") == node.node_id)
    with pytest.raises(UndeliverableException):
        await within(old.send_message(Refund(), AgentId("cart", key)))


@pytest.mark.parametrize("registration", REGISTRATIONS)
@pytest.mark.parametrize(("is_local", "cls"), [(True, Refund), (False, Refund), (False, Unreadable)])
async def test_plain_event_is_a_stored_dead_letter(wired, deploy, data, registration, is_local, cls):
    old = await deploy(registration)
    await within((old if is_local else await wired.host()).publish_message(cls(), ORDERS))
    await eventually(lambda: stored(data))
    assert [(one.dead, one.type_name, "no handler" in one.error) for one in stored(data)] == [
        (True, cls.__name__, True)
    ]


@pytest.mark.parametrize("registration", REGISTRATIONS)
@pytest.mark.parametrize("how", ["durable", "unreadable", "outbox", "job", "call of a job"])
async def test_stored_work_waits_for_the_new_host(wired, deploy, data, registration, how):
    old, desk = await deploy(registration), await wired.host(Desk, state=MemoryRecordStore(data))
    send = {
        "durable": lambda: desk.publish_message(Refund(), ORDERS, durable=True),
        "unreadable": lambda: desk.publish_message(Unreadable(), ORDERS, durable=True),
        "outbox": lambda: desk.send_message(False, DESK),
        "job": lambda: desk.submit(Refund(), ANN),
        "call of a job": lambda: desk.submit(True, DESK),
    }
    await within(send[how]())
    await eventually(lambda: any(one.blocked or one.error for one in stored(data)))
    await asyncio.sleep(20)  # beyond the scans that the new host's arrival has caused
    await within(old.stop())
    await eventually(lambda: handled, 60)
    assert (len(handled), old.dead_letters_count) == (1, 0)


@pytest.mark.parametrize("durable", [True, False])
async def test_stateless_type_has_the_new_host_handle_it(start, durable):
    old = await start(placement("local_first")(type("Old", (Old,), {})))
    await start(placement("local_first")(type("New", (New,), {})))
    await within(old.publish_message(Refund(), ORDERS, durable=durable))
    await eventually(lambda: handled)


@pytest.mark.parametrize("registration", REGISTRATIONS)
async def test_class_that_no_host_handles_is_ignored_as_in_autogen(deploy, data, registration):
    old = await deploy(registration)
    await within(old.publish_message(7, ORDERS))
    assert await within(old.send_message(7, ANN)) is None
    assert (stored(data), old.dead_letters_count) == ([], 0)


@pytest.mark.parametrize("registration", REGISTRATIONS)
@pytest.mark.parametrize("method", ["on_unhandled_message", "on_message_impl"])
async def test_agent_with_its_own_dispatch_is_not_refused(deploy, registration, method):
    async def catch_all(self, message, ctx):
        return "caught"

    old = await deploy(registration, type("CatchAll", (Old,), {method: catch_all}))
    assert await within(old.send_message(Refund(), ANN)) == "caught"


async def test_subclass_that_has_the_handler_is_not_refused(wired, start):
    old = wired.make()
    await Old.register(old, "cart", New)
    await within(old.start())
    await within(old.send_message("tea", ANN))
    await start(New)
    assert await within(old.send_message(Refund(), ANN)) == "refunded"


async def test_instance_is_not_refused_for_the_class_of_another(start):
    old = await start(Old, "instance")
    await start(New, "instance", AgentId("cart", "bob"))
    assert await within(old.send_message(Refund(), ANN)) is None


async def test_message_that_an_intervention_handler_converts_is_not_refused(wired, deploy):
    class Converter(DefaultInterventionHandler):
        async def on_send(self, message, *, message_context, recipient):
            return "converted"

    await deploy(intervention_handlers=[Converter()])
    assert await within((await wired.host()).send_message(Refund(), ANN)) == "converted"


async def test_event_that_has_a_handler_but_no_serializer_is_an_error(wired, caplog):
    host, publisher = await wired.host(), await wired.host()
    await host.register_factory("cart", lambda: New())  # noqa: PLW0108 - it hides the class
    await publisher.add_subscription(TypeSubscription("orders", "cart"))
    await within(publisher.wait_for_agents("cart"))
    await within(publisher.publish_message(Unreadable(), ORDERS))
    await eventually(lambda: messages_named(caplog, "event-handler-failed"))
    assert "pass expected_class=" in caplog.text
