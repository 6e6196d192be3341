"""In a single process, ``stop_when`` ends an exchange of events. In a cluster, it is a graceful stop."""

import asyncio

import pytest
from autogen_core import (
    AgentId,
    DefaultInterventionHandler,
    DefaultTopicId,
    MessageContext,
    RoutedAgent,
    TypeSubscription,
    default_subscription,
    event,
    message_handler,
    rpc,
)

from tests.support.clusters import eventually, within
from tests.support.mistakes import ENDED_EXCHANGE, messages_named

LAST_TURN = 8


@default_subscription
class Speaker(RoutedAgent):
    is_durable = False

    def __init__(self, turns):
        super().__init__("Answers the other speaker")
        self.turns = turns

    @event
    async def on_draft(self, message: int, ctx: MessageContext) -> None:
        self.turns.append(message)
        await asyncio.sleep(1)
        answer = await self.send_message(str(message), AgentId("model", "default"))
        if answer <= LAST_TURN:
            await self.runtime.publish_message(answer, DefaultTopicId(), sender=self.id, durable=self.is_durable)


@default_subscription
class DurableSpeaker(Speaker):
    is_durable = True


@default_subscription
class PersistedSpeaker(Speaker):
    async def save_state(self):
        return {}

    async def load_state(self, state):
        pass


class Model(RoutedAgent):
    def __init__(self):
        super().__init__("Counts on")

    @rpc
    async def on_prompt(self, message: str, ctx: MessageContext) -> int:
        return int(message) + 1


async def chat(wired, cls=Speaker, **settings):
    """A runtime that is starting, with a chat under way, and the chat's turns."""
    turns = []
    runtime = wired.make(drain_timeout_s=60, **settings)
    await Model.register(runtime, "model", Model)
    for name in ("writer", "critic"):
        await cls.register(runtime, name, lambda: cls(turns))
    runtime.start()
    await runtime.publish_message(1, DefaultTopicId(), sender=AgentId("critic", "default"))
    return runtime, turns


async def stop_in_third_turn(runtime, turns):
    await within(runtime.stop_when(lambda: len(turns) >= 3, check_period=0.1), 60)


@pytest.mark.parametrize("handlers", [[], [DefaultInterventionHandler()]], ids=["direct", "intervened"])
async def test_running_handler_finishes_and_its_event_starts_no_other(wired, caplog, handlers):
    runtime, turns = await chat(wired, intervention_handlers=handlers)
    await stop_in_third_turn(runtime, turns)
    assert turns == [1, 2, 3]
    [warning] = caplog.messages
    assert messages_named(caplog, ENDED_EXCHANGE) == [warning]
    assert "(1 dropped, 0 stored for the next start; topics: default)" in warning


async def test_scripts_event_is_handled_if_the_condition_holds_during_the_start(wired):
    runtime, turns = await chat(wired)
    await runtime.stop_when(lambda: True)
    assert turns == [1]


@pytest.mark.parametrize("cls", [DurableSpeaker, PersistedSpeaker])
async def test_stored_event_waits_for_the_next_start(wired, tmp_path, caplog, cls):
    runtime, turns = await chat(wired, cls, state=f"sqlite:{tmp_path / 'state.db'}")
    await stop_in_third_turn(runtime, turns)
    assert turns == [1, 2, 3]
    assert "(0 dropped, 1 stored for the next start" in caplog.text
    await runtime.start()
    await eventually(lambda: LAST_TURN in turns, 60)
    assert turns == list(range(1, LAST_TURN + 1))


class Shipper(RoutedAgent):
    """Publishes the first draft of a chat, or has a colleague do that."""

    def __init__(self, began):
        super().__init__("Works, and then tells of it")
        self.began = began

    @message_handler
    async def on_order(self, message: str, ctx: MessageContext) -> None:
        self.began.append(message)
        await asyncio.sleep(1)
        if message == "delegate":
            await self.send_message("ship", AgentId("shipper", "colleague"))
        else:
            await self.publish_message(1, DefaultTopicId(source="default"))


@pytest.mark.parametrize("order", ["ship", "delegate"])
@pytest.mark.parametrize(("kind", "expected"), [("job", [1, 1]), ("reminder", [1, 1]), ("call", [])])
async def test_event_of_stored_work_is_delivered_but_starts_no_chat(wired, tmp_path, kind, order, expected):
    began, turns, shipper = [], [], AgentId("shipper", "ann")
    runtime = await wired.host(Model, state=f"sqlite:{tmp_path / 'state.db'}", drain_timeout_s=60)
    await Shipper.register(runtime, "shipper", lambda: Shipper(began))
    await Speaker.register(runtime, "writer", lambda: Speaker(turns))
    await Speaker.register(runtime, "critic", lambda: Speaker(turns))
    send = {
        "job": lambda: runtime.submit(order, shipper),
        "reminder": lambda: runtime.remind(shipper, order, in_s=1),
        "call": lambda: runtime.send_message(order, shipper),
    }
    await within(asyncio.gather(send[kind](), runtime.stop_when(lambda: bool(began), check_period=0.1)), 60)
    assert turns == expected


async def test_guest_does_not_keep_the_exchange_going(wired):
    runtime, turns = await chat(wired)
    await eventually(lambda: turns)
    await wired.host(guest=True)
    await stop_in_third_turn(runtime, turns)
    assert turns == [1, 2, 3]


async def test_worker_in_a_cluster_stops_gracefully(wired, caplog):
    await wired.host()
    runtime, turns = await chat(wired)
    await stop_in_third_turn(runtime, turns)
    assert turns[-1] == LAST_TURN
    assert not caplog.messages


@pytest.mark.parametrize("discovery_timeout_s", [5, 0])
async def test_stop_finishes_the_exchange(wired, caplog, discovery_timeout_s):
    runtime, turns = await chat(wired, discovery_timeout_s=discovery_timeout_s)
    await runtime.stop()
    assert turns[-1] == LAST_TURN
    assert not caplog.messages


async def test_stop_finishes_an_exchange_by_custom_subscriptions(wired, caplog):
    class Custom(TypeSubscription):
        pass

    turns = []
    runtime = await wired.host(Model, drain_timeout_s=60)
    for name in ("writer", "critic"):
        await runtime.register_factory(name, lambda: Speaker(turns))
        await runtime.add_subscription(Custom("default", name))
    await runtime.publish_message(1, DefaultTopicId(), sender=AgentId("critic", "default"))
    await runtime.stop()
    assert turns[-1] == LAST_TURN
    assert not caplog.messages
