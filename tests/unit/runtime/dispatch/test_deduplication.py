"""Calls retried with the same message id: the handler runs once, and each duplicate gets its outcome."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from autogen_core import CancellationToken, MessageContext, message_handler

from tests.support.agents import Counter, agent
from tests.support.clusters import eventually, instance_of, within
from tests.support.internals import lifecycle_of
from tests.support.messages import Number, Text, Whatever
from tests.unit.runtime.activations.faulty_store import FaultyStore
from tests.unit.runtime.wired import WiredCluster
from zmqagents import SerializationError, ZmqAgentRuntime, idempotent
from zmqagents.runtime.context import RunningHandler
from zmqagents.runtime.dispatch.delivery import Delivery
from zmqagents.runtime.identities import MessageIds

CAREFUL = agent("careful")


class Careful(Counter):
    """Counts, and fails on demand; a call with a Text may come again by itself."""

    def __init__(self) -> None:
        super().__init__()
        self.go_on = asyncio.Event()
        self.go_on.set()

    @idempotent
    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Number:
        self.total += 1
        await self.go_on.wait()
        return Number(self.total)

    @message_handler
    async def on_whatever(self, message: Whatever, ctx: MessageContext) -> Whatever:
        self.total += 1
        if message.value == "fail":
            raise KeyError("as asked")
        return Whatever(print)


@pytest.fixture
def store() -> FaultyStore:
    return FaultyStore()


def once(host: ZmqAgentRuntime, message_id: str | None = None) -> Callable[..., Awaitable[Number]]:
    """Handles one call that may come again, as if it came from another process; ``losses=1`` says that it does."""
    context = MessageContext(None, None, True, CancellationToken(), message_id or MessageIds().next())
    running = lifecycle_of(host).require_running()

    async def handle(losses=0):
        handler = RunningHandler(running.node.agents.chains, "careful/default", None)
        outcome = await running.dispatcher.dispatch(handler, Delivery(context, Text("once"), redelivered=losses > 0))
        handler.end()
        assert outcome.error is None
        return outcome.response

    return handle


async def test_repeated_call_gets_the_first_response_also_from_the_next_process(
    wired: WiredCluster, store: FaultyStore
) -> None:
    host, caller = await wired.pair(Careful, state=store)
    for _ in range(2):
        assert await within(caller.send_message(Number(5), CAREFUL, message_id="order-1")) == Number(5)
    await within(host.stop())
    other = await wired.host(Careful, state=store)
    assert await within(caller.send_message(Number(5), CAREFUL, message_id="order-1")) == Number(5)
    assert await within(other.send_message(Number(5), CAREFUL, message_id="order-2")) == Number(10)


async def test_repeated_call_raises_again_what_the_handler_raised(wired: WiredCluster, store: FaultyStore) -> None:
    _, caller = await wired.pair(Careful, state=store)
    for _ in range(2):
        with pytest.raises(KeyError, match="as asked"):
            await within(caller.send_message(Whatever("fail"), CAREFUL, message_id="m"))
    assert await within(caller.send_message(Number(0), CAREFUL)) == Number(1)


async def test_repeated_call_whose_response_cannot_be_stored_gives_a_clear_error(
    wired: WiredCluster, store: FaultyStore
) -> None:
    host = await wired.host(Careful, state=store)
    assert await within(host.send_message(Whatever(1), CAREFUL, message_id="m")) == Whatever(print)
    with pytest.raises(SerializationError):
        await within(host.send_message(Whatever(1), CAREFUL, message_id="m"))
    assert await within(host.send_message(Number(0), CAREFUL)) == Number(1)


async def test_copy_that_comes_while_the_first_runs_waits_for_it(wired: WiredCluster, store: FaultyStore) -> None:
    host, caller = await wired.pair(Careful, state=store)
    await within(caller.send_message(Number(0), CAREFUL))
    careful: Careful = instance_of(host, "careful/default")
    careful.go_on.clear()
    calls = [
        asyncio.ensure_future(runtime.send_message(Text("once"), CAREFUL, message_id="m"))
        for runtime in (caller, host, caller)
    ]
    await eventually(lambda: careful.total)
    careful.go_on.set()
    assert await within(asyncio.gather(*calls)) == [Number(1)] * 3
    assert careful.total == 1


async def test_copy_of_a_call_whose_link_was_lost_waits_for_the_handler_that_still_runs(
    wired: WiredCluster, store: FaultyStore
) -> None:
    host = await wired.host(Careful, state=store)
    await within(host.send_message(Number(0), CAREFUL))
    careful: Careful = instance_of(host, "careful/default")
    careful.go_on.clear()
    handle = once(host)
    first = asyncio.ensure_future(handle())
    await eventually(lambda: careful.total)
    second = asyncio.ensure_future(handle(losses=1))
    await asyncio.sleep(0)
    careful.go_on.set()
    assert await within(first) == await within(second) == Number(1)


async def test_first_copy_that_was_held_up_until_another_process_had_handled_the_call_does_not_run(
    wired: WiredCluster, store: FaultyStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    frozen, other = await wired.host(Careful, state=store), await wired.host(Careful, state=store)
    await within(frozen.send_message(Number(0), CAREFUL))
    message_id = MessageIds().next()
    assert await within(once(other, message_id)(losses=1)) == Number(1)
    monkeypatch.setattr("zmqagents.runtime.activations.state_manager.FRESH_S", 0.0)  # as if much time had passed
    assert await within(once(frozen, message_id)()) == Number(1)


async def test_duplicate_waits_until_the_outcome_of_a_cancelled_call_is_committed(
    wired: WiredCluster, store: FaultyStore
) -> None:
    host = await wired.host(Careful, state=store)
    await within(host.send_message(Number(0), CAREFUL))
    careful: Careful = instance_of(host, "careful/default")
    store.gate.clear()
    calls = [asyncio.ensure_future(host.send_message(Number(5), CAREFUL))]
    await eventually(lambda: careful.total == 5)
    handle = once(host)
    first = asyncio.ensure_future(handle())
    await eventually(lambda: careful.total == 6)
    first.cancel()
    await asyncio.wait([first])
    calls.append(asyncio.ensure_future(handle(losses=1)))
    await asyncio.sleep(0)
    store.gate.set()
    assert await within(asyncio.gather(*calls)) == [Number(5), Number(6)]


async def test_call_whose_process_dies_after_its_commit_runs_once(wired: WiredCluster, store: FaultyStore) -> None:
    host, caller = await wired.pair(Careful, state=store)
    await within(caller.send_message(Number(0), CAREFUL))
    store.gate.clear()
    call = asyncio.ensure_future(caller.send_message(Text("once"), CAREFUL))
    await eventually(lambda: instance_of(host, "careful/default").total)
    store.data.lost_answers = 1  # it is written, and its process learns nothing of that
    wired.kill(host)
    store.gate.set()
    await eventually(lambda: store.data.outcomes)
    await wired.host(Careful, state=store)
    assert await within(call) == Number(1)
    assert await within(caller.send_message(Number(0), CAREFUL)) == Number(1)


async def test_idempotent_call_whose_state_was_not_committed_is_retried(
    wired: WiredCluster, store: FaultyStore
) -> None:
    _, caller = await wired.pair(Careful, state=store)
    assert await within(caller.send_message(Text("first"), CAREFUL)) == Number(1)
    await store.claim(["careful/default"])  # as another process does that takes the agent over
    assert await within(caller.send_message(Text("again"), CAREFUL)) == Number(2)
