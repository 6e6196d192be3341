"""Streamed responses as callers and handlers see them, in one process and between two."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

import pytest
from autogen_core import CancellationToken, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler
from autogen_core.exceptions import UndeliverableException
from msgspec.structs import replace

from tests.support.agents import agent
from tests.support.clusters import Cluster, eventually, instance_of, node_of, within
from tests.support.internals import lifecycle_of, registry_of
from tests.support.messages import Number, Text, Whatever
from zmqagents import CallTimeoutError, SerializationError, ZmqAgentRuntime, send_part
from zmqagents.protocol.wire.records import Phase

pytestmark = pytest.mark.integration

MOST_AHEAD = 128
MUCH = 2 << 20  # travels in pieces


class Teller(RoutedAgent):
    """Counts to a Number in parts; sends what a Whatever holds; tells a Text by words, and then waits."""

    def __init__(self) -> None:
        super().__init__("tells")
        self.sent = 0
        self.stopped = asyncio.Event()

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        for number in range(message.value):
            await send_part(Number(number))
            self.sent += 1
        return message

    @message_handler
    async def on_anything(self, message: Whatever, ctx: MessageContext) -> Text:
        for part in message.value:
            await send_part(part)
        raise LookupError("nothing more to tell")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        try:
            for word in message.content.split():
                await send_part(Text(word))
            await asyncio.Event().wait()
        finally:
            self.stopped.set()


class Endless(RoutedAgent):
    """Does nothing but send parts, and one more when it is stopped."""

    def __init__(self) -> None:
        super().__init__("never ends")
        self.stopped = asyncio.Event()

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        try:
            while True:
                await send_part(message)
        finally:
            await send_part(message)
            self.stopped.set()


class Large(RoutedAgent):
    """Sends large parts and small ones in turn, and a large answer."""

    def __init__(self) -> None:
        super().__init__("tells much")

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Text:
        for number in range(message.value):
            await send_part(Text(str(number) * (MUCH if number % 2 else 1)))
        return Text("." * MUCH)


class Editor(RoutedAgent):
    """Asks the teller, and sends one part of its own; to a Text, one that can't be sent."""

    def __init__(self) -> None:
        super().__init__("asks")

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        await send_part(Text("asked"))
        answer: Number = await self.send_message(message, agent("teller"))
        return answer

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        await send_part(Whatever(asyncio.Event()))


class Scene:
    """A host of the agents, and who calls them: another process, or the host itself."""

    def __init__(self, host: ZmqAgentRuntime, caller: ZmqAgentRuntime) -> None:
        self.host = host
        self.caller = caller

    async def parts(self, message: Any, agent_type: str = "teller", **options: Any) -> AsyncGenerator[Any]:
        async with self.caller.stream(message, agent(agent_type), **options) as parts:
            async for part in parts:
                yield part

    async def teller(self) -> Teller:
        await eventually(lambda: "teller/default" in registry_of(self.host).catalog.instances)
        teller: Teller = instance_of(self.host, "teller/default")
        return teller


@pytest.fixture(params=["elsewhere", "here"])
async def scene(request: pytest.FixtureRequest, cluster: Cluster) -> Scene:
    host, caller = await cluster.pair(Teller, Large, Editor)
    return Scene(host, caller if request.param == "elsewhere" else host)


async def test_parts_come_in_order_and_then_the_response(scene: Scene) -> None:
    async with scene.caller.stream(Number(1_000), agent("teller")) as parts:
        assert [part.value async for part in parts] == list(range(1_000))
        assert await parts.answer() == Number(1_000)


async def test_response_comes_without_its_parts_being_read(scene: Scene) -> None:
    async with scene.caller.stream(Number(1_000), agent("teller")) as parts:
        assert await within(parts.answer()) == Number(1_000)


async def test_handler_waits_for_a_slow_reader(scene: Scene) -> None:
    async with scene.caller.stream(Number(10_000), agent("teller")) as parts:
        teller = await scene.teller()
        read = 0
        async for _ in parts:
            read += 1
            if read % 500 == 0:
                before = -1
                while before != teller.sent:  # until it gets no farther
                    before = teller.sent
                    await asyncio.sleep(0.05)
                assert read <= teller.sent <= read + MOST_AHEAD
    assert read == 10_000


async def test_leaving_the_stream_stops_the_handler_at_once(scene: Scene) -> None:
    async with aclosing(scene.parts(Text("one two three"))) as words:
        async for word in words:
            assert word == Text("one")
            break
    await within((await scene.teller()).stopped.wait())
    await eventually(lambda: not node_of(scene.host).served.calls)


async def test_handler_that_waits_for_its_reader_is_stopped(scene: Scene) -> None:
    async with aclosing(scene.parts(Number(1_000_000))) as numbers:
        await anext(numbers)
    teller = await scene.teller()
    await eventually(lambda: not lifecycle_of(scene.host).running.tasks)  # type: ignore[union-attr]
    assert teller.sent < 1_000


async def test_handler_is_stopped_when_the_process_of_its_reader_goes(cluster: Cluster) -> None:
    host, caller = await cluster.pair(Teller)
    reading = asyncio.create_task(anext(Scene(host, caller).parts(Text("one"))))
    assert await within(reading) == Text("one")
    teller = await Scene(host, caller).teller()
    await within(caller.close())
    await within(teller.stopped.wait())


@pytest.mark.parametrize("leaves", ["the block", "the cluster"])
async def test_handler_that_only_sends_parts_blocks_nobody_after_its_reader_has_left(
    cluster: Cluster, leaves: str
) -> None:
    host, caller = await cluster.pair(Endless)
    parts = Scene(host, caller).parts(Text("word"), "endless")
    await within(anext(parts))
    endless: Endless = instance_of(host, "endless/default")
    await within(parts.aclose() if leaves == "the block" else caller.close())
    await within(endless.stopped.wait())


async def test_handler_that_sends_a_last_part_is_left_at_once(scene: Scene) -> None:
    await scene.host.register_factory("endless", Endless)
    parts = scene.parts(Text("word"), "endless")
    await within(anext(parts))
    await within(parts.aclose())
    endless: Endless = instance_of(scene.host, "endless/default")
    await within(endless.stopped.wait())


async def test_plain_call_of_a_handler_that_only_sends_parts_ends_with_its_deadline(scene: Scene) -> None:
    await scene.host.register_factory("endless", Endless)
    with pytest.raises(CallTimeoutError):
        await scene.caller.send_message(Text("word"), agent("endless"), timeout_s=0.2)


async def test_response_must_be_read_inside_the_stream_block(scene: Scene) -> None:
    async with scene.caller.stream(Text("one"), agent("teller")) as parts:
        await anext(parts)
    with pytest.raises(RuntimeError, match="read it in the block"):
        await parts.answer()


async def test_part_that_the_reader_cannot_read_is_no_error_if_only_the_response_is_wanted(cluster: Cluster) -> None:
    _, caller = await cluster.pair(Teller)
    async with caller.stream(Number(3), agent("teller")) as parts:
        await eventually(lambda: parts._queue.waiting)
        parts._queue.read = fails
        assert await within(parts.answer()) == Number(3)


def fails(part: Any) -> Any:
    raise SerializationError("its class is not known here")


async def test_stream_waits_for_the_start_of_its_runtime(cluster: Cluster) -> None:
    host = await cluster.host(Teller)
    caller = cluster.make()
    reading = asyncio.create_task(_all(Scene(host, caller).parts(Number(100))))
    await asyncio.sleep(0)
    await within(caller.start())
    assert await within(reading) == [Number(number) for number in range(100)]


async def _all(parts: AsyncGenerator[Any]) -> list[Any]:
    return [part async for part in parts]


async def test_error_of_the_handler_follows_its_parts(scene: Scene) -> None:
    got = []
    with pytest.raises(LookupError, match="nothing more"):
        async for part in scene.parts(Whatever([1, "two"])):
            got.append(part)  # noqa: PERF401 - what comes before the error counts
    assert got == [1, "two"]


async def test_deadline_ends_the_stream_and_its_handler(scene: Scene) -> None:
    with pytest.raises(CallTimeoutError):
        async for _ in scene.parts(Text("one two"), timeout_s=0.3):
            pass
    await within((await scene.teller()).stopped.wait())


async def test_cancelled_token_ends_the_stream(scene: Scene) -> None:
    token = CancellationToken()
    with pytest.raises(asyncio.CancelledError):
        async for _ in scene.parts(Text("one"), cancellation_token=token):
            token.cancel()


async def test_handler_that_sends_parts_answers_plain_calls(scene: Scene) -> None:
    assert await within(scene.caller.send_message(Number(1_000), agent("teller"))) == Number(1_000)


async def test_parts_of_a_nested_handler_do_not_reach_the_outer_stream(scene: Scene) -> None:
    assert [part async for part in scene.parts(Number(3), "editor")] == [Text("asked")]


async def test_large_parts_stay_in_order_with_small_ones_and_the_response(scene: Scene) -> None:
    async with scene.caller.stream(Number(6), agent("large")) as parts:
        got = [(part.content[0], len(part.content)) async for part in parts]
        answer = await parts.answer()
    assert got == [("0", 1), ("1", MUCH), ("2", 1), ("3", MUCH), ("4", 1), ("5", MUCH)]
    assert len(answer.content) == MUCH


async def test_event_handler_may_send_parts(cluster: Cluster) -> None:
    runtime = await cluster.host(Teller)
    await runtime.add_subscription(TypeSubscription("numbers", "teller"))
    await runtime.publish_message(Number(100), TopicId("numbers", "default"))
    teller = await Scene(runtime, runtime).teller()
    await eventually(lambda: teller.sent == 100)


async def test_part_that_cannot_be_serialized_is_an_error_in_the_handler(cluster: Cluster) -> None:
    host, caller = await cluster.pair(Editor)
    with pytest.raises(SerializationError, match="Event"):
        async for _ in Scene(host, caller).parts(Text("odd"), "editor"):
            pass


async def test_stream_continues_while_its_host_leaves_and_the_next_goes_elsewhere(cluster: Cluster) -> None:
    first, caller = await cluster.pair(Teller)
    async with caller.stream(Number(500), agent("teller")) as parts:
        await anext(parts)
        heir = await cluster.host(Teller)
        await caller.wait_for_agents("teller", 2)
        leaving = asyncio.create_task(first.stop())
        await eventually(lambda: node_of(first).record.phase is Phase.LEAVING)
        assert len([part async for part in parts]) == 499
        assert await parts.answer() == Number(500)
    await within(leaving)
    assert [part async for part in Scene(heir, caller).parts(Number(1))] == [Number(0)]


async def test_node_without_streaming_support_is_not_asked_for_parts(cluster: Cluster) -> None:
    host, caller = await cluster.pair(Teller)
    node = node_of(host)
    node.publish_record(replace(node.record, features=frozenset()))
    await eventually(lambda: not node_of(caller).membership.get(node.node_id).features)  # type: ignore[union-attr]
    with pytest.raises(UndeliverableException, match="use send_message"):
        async for _ in Scene(host, caller).parts(Number(1)):
            pass
    assert await caller.send_message(Number(1), agent("teller")) == Number(1)


async def test_send_part_requires_a_handler() -> None:
    with pytest.raises(RuntimeError, match="handler"):
        await send_part(Text("to nobody"))


async def test_stream_has_to_be_entered(cluster: Cluster) -> None:
    runtime = await cluster.host(Teller)
    with pytest.raises(RuntimeError, match="async with"):
        await runtime.stream(Number(1), agent("teller")).answer()
