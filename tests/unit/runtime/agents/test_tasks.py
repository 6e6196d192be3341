"""The tasks of a runtime, and their end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

import pytest

from tests.integration.clusters import within
from zmqagents.runtime.agents.tasks import Tasks


async def test_all_tasks_are_cut_off_but_those_that_are_spared() -> None:
    tasks = Tasks(lambda: None)
    go_on = asyncio.Event()
    spared, other = (tasks.start(number, go_on.wait()) for number in (1, 2))
    tasks.spare(1)
    await within(tasks.cut_off_all())
    assert (spared.done(), other.cancelled(), len(tasks)) == (False, True, 1)
    go_on.set()
    assert await within(spared)
    tasks.close()


# -- tasks that are shared -------------------------------------------------------------------------------------------

place: ContextVar[str] = ContextVar("place", default="where the runtime was started")


class Briefs:
    """Starts brief work, and notes what happened, in order."""

    def __init__(self) -> None:
        self._one_ended = asyncio.Event()
        self.tasks = Tasks(self._one_ended.set)
        self._context = copy_context()
        self.noted: list[str] = []
        self.ran_in: dict[str, int] = {}
        """The number of the task, by name."""

    def start(self, name: str, act: Callable[[], Awaitable[object]] | None = None) -> None:
        self.tasks.start_brief(self._context.copy(), self._work, name, act)

    async def _work(self, number: int, name: str, act: Callable[[], Awaitable[object]] | None) -> None:
        self.noted.append(name)
        self.ran_in[name] = number
        if act is not None:
            await act()
            self.noted.append(f"{name} goes on")

    async def ended(self) -> list[str]:
        """What was noted until nothing runs any more."""
        while self.tasks:
            self._one_ended.clear()
            await within(self._one_ended.wait())
        return self.noted


@pytest.fixture
async def briefs() -> Briefs:
    return Briefs()


async def test_work_that_does_not_wait_shares_a_task(briefs: Briefs) -> None:
    for name in "abc":
        briefs.start(name)
    assert await briefs.ended() == ["a", "b", "c"]
    assert len(set(briefs.ran_in.values())) == 1


async def test_work_that_waits_holds_up_nobody_and_its_task_is_its_own(briefs: Briefs) -> None:
    go_on = asyncio.Event()

    async def let_b_go_on() -> None:
        go_on.set()
        await asyncio.sleep(0)

    briefs.start("a")
    briefs.start("b", go_on.wait)
    briefs.start("c", lambda: asyncio.sleep(0))
    briefs.start("d", let_b_go_on)
    assert await briefs.ended() == ["a", "b", "c", "d", "c goes on", "b goes on", "d goes on"]
    assert len({briefs.ran_in[name] for name in "bcd"}) == 3


async def test_nothing_overtakes_work_that_began_before_it(briefs: Briefs) -> None:
    async def note_call() -> None:
        briefs.noted.append("call")

    briefs.start("a", lambda: asyncio.sleep(0))
    briefs.start("b")
    call = briefs.tasks.spawn(note_call())
    briefs.start("c")
    await call
    assert [name for name in await briefs.ended() if "goes on" not in name] == ["a", "b", "call", "c"]


async def test_each_work_has_the_context_of_the_start_and_keeps_its_own_while_it_waits(briefs: Briefs) -> None:
    seen: dict[str, list[str]] = {}

    async def move(name: str, *, waits: bool) -> None:
        seen[name] = [place.get()]
        place.set(f"at {name}")
        if waits:
            await asyncio.sleep(0)
            seen[name].append(place.get())

    place.set("at the publisher")
    for name, waits in (("a", False), ("b", False), ("c", True), ("d", True)):
        briefs.start(name, partial(move, name, waits=waits))
    await briefs.ended()
    start = "where the runtime was started"
    assert seen == {"a": [start], "b": [start], "c": [start, "at c"], "d": [start, "at d"]}


async def test_work_that_cancels_its_own_task_hits_no_other(briefs: Briefs) -> None:
    async def cancel() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()

    briefs.start("a", cancel)
    briefs.start("b", lambda: asyncio.sleep(0))
    briefs.start("c", cancel)
    briefs.start("d", lambda: asyncio.sleep(0))
    assert set(await briefs.ended()) == {f"{name}{what}" for name in "abcd" for what in ("", " goes on")}


async def test_work_that_keeps_its_task_can_not_cancel_another_with_it(briefs: Briefs) -> None:
    kept: list[asyncio.Task[None] | None] = []

    async def keep() -> None:
        kept.append(asyncio.current_task())

    async def cancel_it() -> None:
        task = kept.pop()
        assert task is not None
        task.cancel()
        await asyncio.sleep(0)

    briefs.start("a", keep)
    briefs.start("b", cancel_it)
    assert await briefs.ended() == ["a", "a goes on", "b", "b goes on"]


async def test_error_ends_only_its_own_work(briefs: Briefs) -> None:
    tasks: list[asyncio.Task[Any] | None] = []

    async def fail() -> None:
        tasks.append(asyncio.current_task())
        raise ValueError("as always")

    briefs.start("a", fail)
    briefs.start("b")
    assert await briefs.ended() == ["a", "b"]
    [task] = tasks
    assert task is not None
    assert isinstance(task.exception(), ValueError)


async def test_timeout_ends_what_waits_in_a_shared_task(briefs: Briefs) -> None:
    async def wait_too_long() -> None:
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(asyncio.Event().wait(), 0.01)
        await asyncio.sleep(0)

    for name in "ab":
        briefs.start(name)
    briefs.start("c", wait_too_long)
    assert await briefs.ended() == ["a", "b", "c", "c goes on"]


async def test_cut_off_prevents_what_has_not_begun_and_interrupts_what_waits(briefs: Briefs) -> None:
    briefs.start("a", asyncio.Event().wait)
    await asyncio.sleep(0)
    briefs.start("b")
    briefs.start("c")
    await briefs.tasks.cut_off_all()
    assert (briefs.noted, len(briefs.tasks)) == (["a"], 0)
