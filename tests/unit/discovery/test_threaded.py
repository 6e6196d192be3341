"""Discovery in its own thread: what it reports, and how the thread ends."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import threading
import time
import weakref
from collections.abc import Iterator
from functools import partial

import pytest

from tests.unit.discovery.seen import DEADLINE_S, Seen, advertisement
from zmqagents.discovery import Advertisement, DiscoveredPeer, Found
from zmqagents.discovery import threaded as threaded_module
from zmqagents.discovery.threaded import ThreadedDiscovery


def sighting(number: int) -> DiscoveredPeer:
    return DiscoveredPeer((f"tcp://127.0.0.1:{number}",), None, "test")


class Finder:
    """Shows what the test tells it to."""

    def __init__(self, *, fails_to: str = "") -> None:
        self._fails_to = fails_to
        self.loop: asyncio.AbstractEventLoop | None = None
        self.found: Found | None = None
        self.calls: list[str] = []

    def show(self, *sightings: DiscoveredPeer) -> None:
        """From another thread; returns once all are on their way."""
        shown = threading.Event()

        def show_all() -> None:
            assert self.found is not None
            for one in sightings:
                self.found(one)
            shown.set()

        assert self.loop is not None
        self.loop.call_soon_threadsafe(show_all)
        assert shown.wait(DEADLINE_S)

    def _call(self, name: str) -> None:
        self.calls.append(name)
        if name == self._fails_to:
            raise OSError(f"can't {name}")

    async def start(self, own: Advertisement, found: Found) -> None:
        self.loop, self.found = asyncio.get_running_loop(), found
        self._call("start")

    async def settled(self) -> None:
        self._call("settle")
        await asyncio.Event().wait()

    def clues(self) -> list[str]:
        return ["a clue"]

    async def update(self, own: Advertisement) -> None:
        self._call("update")

    async def stop(self) -> None:
        self._call("stop")


@pytest.fixture(autouse=True)
def no_thread_is_left() -> Iterator[None]:
    before = set(threading.enumerate())
    yield
    assert set(threading.enumerate()) == before


async def started(finder: Finder, found: Found) -> ThreadedDiscovery:
    discovery = ThreadedDiscovery(finder)
    await discovery.start(advertisement("c"), found)
    return discovery


async def test_discovery_runs_while_the_program_computes_and_reports_afterwards() -> None:
    finder, seen = Finder(), Seen()
    discovery = await started(finder, seen)
    finder.show(sighting(1), sighting(2))  # blocks this event loop until the other one has done it
    assert seen.sightings == []
    await seen.until(lambda: seen.sightings == [sighting(1), sighting(2)])
    finder.show(sighting(3))
    await seen.until(lambda: seen.sightings == [sighting(1), sighting(2), sighting(3)])
    await discovery.stop()


async def test_busy_program_gets_only_the_newest_discovered_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threaded_module, "MAX_PENDING", 3)
    finder, seen = Finder(), Seen()
    discovery = await started(finder, seen)
    finder.show(*map(sighting, range(1, 9)))
    await seen.until(lambda: seen.sightings == [sighting(6), sighting(7), sighting(8)])
    await discovery.stop()


async def test_nothing_is_reported_after_stop() -> None:
    finder, seen = Finder(), Seen()
    discovery = await started(finder, seen)
    finder.show(sighting(1))
    await discovery.stop()
    assert (seen.sightings, finder.calls) == ([], ["start", "stop"])


async def test_error_of_the_start_is_raised_and_ends_the_thread() -> None:
    finder = Finder(fails_to="start")
    with pytest.raises(OSError, match="can't start"):
        await started(finder, Seen())
    assert finder.calls == ["start", "stop"]


async def test_start_that_is_cancelled_ends_the_thread_though_the_finder_swallows_the_cancellation() -> None:
    class Swallowing(Finder):
        """Swallows a cancellation, as a library may."""

        async def start(self, own: Advertisement, found: Found) -> None:
            await super().start(own, found)
            found(sighting(1))
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    finder, seen = Swallowing(), Seen()
    start = asyncio.create_task(started(finder, seen))
    await seen.until(lambda: bool(seen.sightings))
    start.cancel()
    await asyncio.wait([start], timeout=DEADLINE_S)
    assert start.cancelled()
    assert finder.calls == ["start", "stop"]


async def test_error_of_the_stop_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    discovery = await started(Finder(fails_to="stop"), Seen())
    await discovery.stop()
    assert "can't stop" in caplog.text


async def test_stop_releases_tasks_waiting_for_it_to_settle() -> None:
    finder = Finder()
    discovery = await started(finder, Seen())
    settling = asyncio.create_task(discovery.settled())
    await asyncio.sleep(0)
    await discovery.stop()
    await asyncio.wait_for(settling, DEADLINE_S)


def test_it_can_be_closed_after_the_event_loop() -> None:
    finder, loop = Finder(), asyncio.new_event_loop()
    discovery = loop.run_until_complete(started(finder, Seen()))
    loop.close()
    discovery.close_now()
    assert finder.calls == ["start", "stop"]


def test_thread_lets_the_event_loop_be_collected_and_ends_with_it() -> None:
    finder, loop = Finder(), asyncio.new_event_loop()
    found = partial(print, loop)
    discovery = loop.run_until_complete(started(finder, found))
    loop.close()
    collected = weakref.ref(loop)
    [thread] = [one for one in threading.enumerate() if one.name == "zmqagents-discovery"]
    del discovery, loop, found
    until_s = time.monotonic() + DEADLINE_S
    while collected() is not None and time.monotonic() < until_s:  # the thread may be about to let go of it
        gc.collect()
        thread.join(0.01)
    assert collected() is None
    thread.join(DEADLINE_S)
    assert finder.calls == ["start", "stop"]
