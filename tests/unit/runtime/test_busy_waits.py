"""Timeouts hold in a process that is so busy that something changes in every iteration of its event loop."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import MessageContext, RoutedAgent, message_handler

from tests.support.agents import Echo, agent
from tests.support.clusters import within
from tests.support.internals import lifecycle_of
from tests.support.messages import Text

TIMEOUT_S = 0.01
LATE_S = 10 * TIMEOUT_S


class Tireless(RoutedAgent):
    """Calls a local agent until it is cancelled."""

    def __init__(self) -> None:
        super().__init__("never rests")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        while True:
            await self.send_message(message, agent("echo"))


@pytest.fixture
async def busy(wired):
    runtime = await wired.host(Echo, Tireless, drain_timeout_s=TIMEOUT_S)
    calls = []
    for key in "abcdefgh":  # out of step, so that a call ends in each iteration
        calls.append(asyncio.ensure_future(runtime.send_message(Text("go"), agent("tireless", key))))
        await asyncio.sleep(0)
    tasks = lifecycle_of(runtime).running.tasks
    yield runtime
    await tasks.cancel_all()
    await asyncio.gather(*calls, return_exceptions=True)


async def test_stop_cancels_busy_handlers_after_the_drain_timeout(busy, caplog):
    await within(busy.stop(), LATE_S)
    assert "were still running after drain_timeout_s" in caplog.text


async def test_wait_for_agents_ends_at_its_timeout(busy):
    with pytest.raises(TimeoutError, match="instead of the expected 1"):
        await within(busy.wait_for_agents("absent", timeout_s=TIMEOUT_S), LATE_S)


async def test_wait_for_acknowledgements_ends_at_its_timeout(busy, monkeypatch):
    driver = lifecycle_of(busy).running.driver
    monkeypatch.setattr(type(driver.node), "is_quiet", lambda _: False)
    assert not await within(driver.wait_acknowledged(TIMEOUT_S), LATE_S)
