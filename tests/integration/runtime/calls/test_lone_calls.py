"""Calls one after the other: each handler has a task and a context of its own."""

from __future__ import annotations

import asyncio
import time
from contextvars import ContextVar
from functools import partial
from typing import Any

import pytest
from autogen_core import (
    AgentId,
    CancellationToken,
    DefaultTopicId,
    MessageContext,
    RoutedAgent,
    default_subscription,
    message_handler,
)

from tests.support.agents import agent
from tests.support.clusters import Cluster, eventually, instance_of, within
from tests.support.internals import lifecycle_of, registry_of
from tests.support.messages import Number, Text
from zmqagents import CallTimeoutError, ZmqAgentRuntime
from zmqagents.errors import RuntimeNotStartedError

left: ContextVar[str] = ContextVar("left", default="nothing")


class Handler(RoutedAgent):
    """Notes in what it runs, and does as it is told."""

    def __init__(self) -> None:
        super().__init__("tells where it runs")
        self.tasks: list[asyncio.Task[Any] | None] = []
        self.left: list[str] = []
        self.endings: list[str] = []

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        self.tasks.append(asyncio.current_task())
        self.left.append(left.get())
        left.set("a handler's")
        try:
            if message.content == "fail":
                raise LookupError("as it was told")
            if message.content == "block":
                time.sleep(0.3)  # noqa: ASYNC251 - what handlers should not do
                await asyncio.sleep(0)
            if message.content == "wait":
                await asyncio.Event().wait()
        except BaseException as error:
            self.endings.append(type(error).__name__)
            raise
        return message


@default_subscription
class Busybody(RoutedAgent):
    """Publishes, and calls the next of its kind, before its handler has waited for anything."""

    def __init__(self) -> None:
        super().__init__("tells everybody")
        self.heard: list[str] = []

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        if message.value == 0:
            return message
        await self.publish_message(Text(str(message.value)), DefaultTopicId(source="all"))
        return await self.send_message(Number(message.value - 1), AgentId(f"busy{message.value % 2}", "k"))  # type: ignore[no-any-return]

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        self.heard.append(message.content)


class Pair:
    """A host and a caller."""

    def __init__(self, host: ZmqAgentRuntime, caller: ZmqAgentRuntime) -> None:
        self.host, self.caller = host, caller

    @property
    def handler(self) -> Handler:
        handler = instance_of(self.host, "handler/default")
        assert isinstance(handler, Handler)
        return handler

    async def call(self, content: str = "hi", **more: Any) -> Any:
        return await within(self.caller.send_message(Text(content), agent("handler"), **more))

    async def call_repeatedly(self, content: str = "hi", times: int = 1) -> None:
        for _ in range(times):
            assert await self.call(content) == Text(content)


@pytest.fixture
async def pair(cluster: Cluster) -> Pair:
    pair = Pair(*await cluster.pair(Handler))
    left.set("the starter's")
    await pair.call()
    for noted in (pair.handler.tasks, pair.handler.left):
        noted.clear()
    return pair


async def test_handlers_of_lone_calls_run_in_tasks_of_their_own(pair: Pair) -> None:
    await within(pair.call_repeatedly(times=10))
    assert len(set(map(id, pair.handler.tasks))) == len(pair.handler.tasks)


async def test_handler_of_a_lone_call_shares_no_context_with_the_previous_one_or_the_caller(pair: Pair) -> None:
    left.set("the caller's")
    for _ in range(3):
        await pair.call()
    assert pair.handler.left == ["nothing"] * 3
    assert left.get() == "the caller's"


async def test_caller_resumes_in_its_own_task_and_context(pair: Pair) -> None:
    async def calls(number: int) -> None:
        mine = asyncio.current_task()
        left.set(str(number))
        for _ in range(5):
            await pair.call()
            assert asyncio.current_task() is mine
            assert left.get() == str(number)

    await asyncio.gather(*(calls(number) for number in range(3)))


async def test_lone_call_raises_what_its_handler_raises(pair: Pair) -> None:
    with pytest.raises(LookupError, match="as it was told"):
        await pair.call("fail")
    assert await pair.call() == Text("hi")


async def test_lone_call_that_is_cancelled_ends_its_handler_too(pair: Pair) -> None:
    token = CancellationToken()
    call = asyncio.ensure_future(pair.call("wait", cancellation_token=token))
    await eventually(lambda: pair.handler.tasks)
    token.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await eventually(lambda: pair.handler.endings == ["CancelledError"])
    assert await pair.call() == Text("hi")


async def test_lone_call_cancelled_before_its_handler_starts_is_not_handled(pair: Pair) -> None:
    asked, go_on = asyncio.Event(), asyncio.Event()

    async def make() -> Handler:
        asked.set()
        await go_on.wait()
        return Handler()

    await Handler.register(pair.host, "slow", make)
    await within(pair.caller.wait_for_agents("slow"))
    token = CancellationToken()
    call = asyncio.ensure_future(pair.caller.send_message(Text("hi"), agent("slow"), cancellation_token=token))
    await within(asked.wait())
    token.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await eventually(lambda: not lifecycle_of(pair.host).running.tasks)  # type: ignore[union-attr]
    go_on.set()
    assert await pair.call() == Text("hi")
    assert not getattr(registry_of(pair.host).catalog.instances.get("slow/default"), "tasks", [])


async def test_lone_call_whose_task_is_cancelled_ends_its_handler_too(pair: Pair) -> None:
    call = asyncio.ensure_future(pair.call("wait"))
    await eventually(lambda: pair.handler.tasks)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await eventually(lambda: pair.handler.endings == ["CancelledError"])


async def test_lone_call_ends_at_its_deadline(pair: Pair) -> None:
    with pytest.raises(CallTimeoutError):
        await pair.call("wait", timeout_s=0.05)
    await eventually(lambda: pair.handler.endings == ["CancelledError"])


async def test_lone_call_whose_handler_blocks_the_loop_completes_and_both_stay_members(pair: Pair) -> None:
    await within(pair.call_repeatedly("block"))
    assert len(pair.caller.peers()) == len(pair.host.peers()) == 1


async def test_handlers_may_publish_and_call_back_at_once(cluster: Cluster) -> None:
    one, two = await cluster.pair()
    await Busybody.register(one, "busy0", Busybody)
    await Busybody.register(two, "busy1", Busybody)
    await within(one.wait_for_agents("busy1"))
    await within(two.wait_for_agents("busy0"))
    for _ in range(5):
        assert await within(two.send_message(Number(6), AgentId("busy0", "k"))) == Number(0)
    told = [str(number) for number in (6, 5, 4, 3, 2, 1)] * 5
    for runtime, key in ((one, "busy0/all"), (two, "busy1/all")):
        heard = instance_of(runtime, key).heard
        await eventually(partial(_has_all, heard, told))


def _has_all(heard: list[str], told: list[str]) -> bool:
    return sorted(heard) == sorted(told)


async def test_stop_ends_a_lone_call_in_flight(cluster: Cluster) -> None:
    pair = Pair(*await cluster.pair(Handler, drain_timeout_s=0.1))
    call = asyncio.ensure_future(pair.call("wait"))
    await eventually(lambda: "handler/default" in registry_of(pair.host).catalog.instances and pair.handler.tasks)
    await within(pair.caller.stop())
    with pytest.raises(RuntimeNotStartedError, match="stopped while the call was in flight"):
        await call
