"""Closing an event loop ends the runtimes on it."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable

import pytest

from zmqagents.runtime.cluster.process import LoopEnd


def uvloop() -> asyncio.AbstractEventLoop:
    """One of uvloop's event loops, where that is installed."""
    loop: asyncio.AbstractEventLoop = pytest.importorskip("uvloop").new_event_loop()
    return loop


@pytest.fixture(params=[asyncio.new_event_loop, uvloop])
def loop(request: pytest.FixtureRequest) -> asyncio.AbstractEventLoop:
    make: Callable[[], asyncio.AbstractEventLoop] = request.param
    return make()


def test_closed_loop_notifies_at_once(loop: asyncio.AbstractEventLoop) -> None:
    told: list[bool] = []
    LoopEnd(loop, lambda: told.append(loop.is_closed()))
    loop.run_until_complete(asyncio.sleep(0))
    assert told == [], "it may run again"
    loop.close()
    assert told == [True]


def test_dismissed_watcher_is_not_notified(loop: asyncio.AbstractEventLoop) -> None:
    told: list[str] = []
    LoopEnd(loop, lambda: told.append("closed")).dismiss()
    loop.close()
    assert told == []


@pytest.mark.filterwarnings("ignore:unclosed event loop:ResourceWarning")
def test_garbage_collected_loop_notifies() -> None:
    told: list[str] = []
    loop = asyncio.new_event_loop()
    LoopEnd(loop, lambda: told.append("collected"))
    del loop
    gc.collect()
    assert told == ["collected"]


def test_callback_error_is_logged(loop: asyncio.AbstractEventLoop, caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> None:
        raise ZeroDivisionError

    LoopEnd(loop, fail)
    loop.close()
    assert "ZeroDivisionError" in caplog.text
