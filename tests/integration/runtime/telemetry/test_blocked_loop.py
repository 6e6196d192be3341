"""A handler that blocks the event loop is reported, with its current line."""

from __future__ import annotations

import asyncio
import re
import time
from threading import Thread

import pytest
from autogen_core import MessageContext, RoutedAgent, message_handler

from tests.support.agents import agent
from tests.support.clusters import Cluster, eventually, within
from tests.support.internals import registry_of
from tests.support.messages import Number, Text

pytestmark = pytest.mark.integration

HELD_S = 3  # what has held the loop for one second is seen within the others, on a busy machine too


def compute(seconds: float) -> None:
    time.sleep(seconds)


class Researcher(RoutedAgent):
    """Sleeps as many seconds as it is told, but for a text, for which it waits as it should."""

    def __init__(self) -> None:
        super().__init__("a researcher")

    @message_handler
    async def on_number(self, message: Number, ctx: MessageContext) -> None:
        compute(message.value)

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        await asyncio.sleep(1.5)


async def test_handler_that_blocks_is_reported_once_with_its_line(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    host = await cluster.host(Researcher)
    for _ in range(2):
        await within(host.send_message(Number(HELD_S), agent("researcher")))
        await asyncio.sleep(0.5)  # the loop has to turn in between, or it is held once
    await eventually(lambda: [held.count for held in registry_of(host).counts.watchdog.found()] == [2])
    [held] = (await host.stats()).held
    line = compute.__code__.co_firstlineno + 1
    assert (held.to, held.message, held.handler) == ("researcher", "Number", "Researcher.on_number")
    assert held.place == f"test_blocked_loop.py:{line}"
    assert held.longest_s >= HELD_S - 0.1
    told = [record.message for record in caplog.records if "blocked the event loop" in record.message]
    assert len(told) == 1
    assert re.match(
        rf"Researcher\.on_number \(researcher, Number\) blocked .* s at test_blocked_loop\.py:{line}", told[0]
    )


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True], ids=["lambda", "coroutine"])
async def test_factory_that_blocks_is_reported_as_a_factory(cluster: Cluster, caplog, is_async) -> None:
    async def create():
        await asyncio.sleep(0)
        return compute(HELD_S) or Researcher()

    host = await cluster.host()
    await Researcher.register(host, "researcher", create if is_async else lambda: compute(HELD_S) or Researcher())
    await within(host.send_message(Number(0), agent("researcher")))
    await eventually(lambda: "blocked the event loop" in caplog.text)
    assert re.search(r"the factory \(researcher, no message\) blocked .* s at test_blocked_loop\.py", caplog.text)


async def test_slow_import_is_reported_at_the_line_of_the_application(cluster: Cluster, monkeypatch) -> None:
    frozen = compute.__code__.replace(co_filename="<frozen importlib._bootstrap>")
    monkeypatch.setattr(compute, "__code__", frozen)
    host = await cluster.host(Researcher)
    await within(host.send_message(Number(HELD_S), agent("researcher")))
    await eventually(registry_of(host).counts.watchdog.found)
    [held] = (await host.stats()).held
    assert held.place.startswith("test_blocked_loop.py:")


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_blocking_task_is_named_instead_of_the_code_that_started_the_loop(loop):
    async def refresh():
        compute(HELD_S)

    async def main():
        host = await Cluster().host(Researcher)
        try:
            watchdog = registry_of(host).counts.watchdog
            waiting = asyncio.ensure_future(host.send_message(Text("hi"), agent("researcher")))
            await eventually(lambda: watchdog._thread)  # it watches only while a handler runs
            await within(asyncio.gather(refresh(), waiting))
            await eventually(lambda: any(held.longest_s >= HELD_S - 0.1 for held in watchdog.found()))
            return [held.handler for held in watchdog.found()]
        finally:
            await host.close()

    assert "refresh" in pytest.importorskip(loop).run(main())


async def test_handler_that_awaits_is_not_reported(cluster: Cluster) -> None:
    host = await cluster.host(Researcher)
    await within(host.send_message(Text("hi"), agent("researcher")))
    assert all(held.handler != "Researcher.on_text" for held in (await host.stats()).held)


async def test_watchdog_thread_ends_with_the_runtime(cluster: Cluster) -> None:
    host = await cluster.host(Researcher)
    await within(host.send_message(Number(0), agent("researcher")))
    thread = registry_of(host).counts.watchdog._thread
    assert thread is not None
    await within(host.stop())
    await eventually(lambda: not thread.is_alive())


def test_watchdog_thread_ends_with_the_event_loop_even_without_a_stop(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> Thread:
        host = await Cluster().host(Researcher)
        await within(host.send_message(Number(0), agent("researcher")))
        thread = registry_of(host).counts.watchdog._thread
        assert thread is not None
        return thread

    thread = asyncio.run(main())
    thread.join(30)
    assert not thread.is_alive()
    assert "blocked the event loop" not in caplog.text
