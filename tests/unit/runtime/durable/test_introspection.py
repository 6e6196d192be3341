"""Pins what durable work reads of the interpreter and of asyncio, so that a new Python can't change it unnoticed."""

from __future__ import annotations

import ast
import asyncio
import re
from contextlib import asynccontextmanager
from contextvars import ContextVar
from pathlib import Path

import pytest

from zmqagents.runtime.durable import introspection
from zmqagents.runtime.durable.introspection import Site, TimedWait, Timers

INTERNALS = re.compile(
    r"(f|co|cr|gi|ag|tb)_\w+|cell_contents|get_(coro|stack|name)|_(getframe|scheduled|ready|fut_waiter|callbacks?|context)"
)


def internals_read_by(path):
    """Ruff bans the imports, but can't follow an attribute."""
    names = []
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") != "self":
            names.append(node.attr)
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") == "getattr":
            names.append(getattr(node.args[1], "value", ""))
    return {name for name in names if INTERNALS.fullmatch(str(name))}


def test_no_other_module_reads_frames_or_private_fields_of_asyncio():
    own = Path(introspection.__file__)
    found = {path: names for path in own.parent.rglob("*.py") if (names := internals_read_by(path))}

    assert found.pop(own) >= {"f_back", "cr_await", "_scheduled"}
    assert not found


def names_of(frames):
    return [frame.f_code.co_name for frame in frames]


@asynccontextmanager
async def started(coroutine):
    task = asyncio.create_task(coroutine)
    await asyncio.sleep(0)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait([task])


async def outer():
    await inner()


async def inner():
    await asyncio.sleep(3_600)


async def test_own_frames_end_at_the_task():
    async def handler():
        return names_of(list(introspection.own_frames()))

    assert await asyncio.create_task(handler()) == ["handler"]


async def test_suspended_task_shows_its_frames_and_its_line():
    async with started(outer()) as task:
        frames = introspection.suspended_frames(task)

        assert names_of(frames) == ["inner", "outer"]
        assert Site.of(frames) == (__file__, inner.__code__.co_firstlineno + 1)
    assert introspection.suspended_frames(asyncio.current_task()) == []


async def test_traceback_has_the_outermost_frame_of_each_task_that_it_has_left():
    async def fail():
        raise ValueError(introspection.outermost_frame(asyncio.current_task()))

    [error] = await asyncio.gather(fail(), return_exceptions=True)

    assert names_of(error.args) == ["fail"]
    assert error.args[0] in set(introspection.traceback_frames(error))


async def test_existing_tasks_are_listed_once_for_each_iteration_of_the_loop():
    loop = asyncio.get_running_loop()
    before = introspection.existing_tasks(loop)

    assert introspection.existing_tasks(loop) is before
    async with started(inner()) as task:
        assert set(introspection.existing_tasks(loop)) - set(before) == {task}


async def test_exception_of_a_task_is_unretrieved_until_it_is_asked_for():
    async def fail():
        raise LookupError

    task = asyncio.create_task(fail())
    assert not introspection.has_unretrieved_exception(task)
    await asyncio.wait([task])
    assert introspection.has_unretrieved_exception(task)
    task.exception()
    assert not introspection.has_unretrieved_exception(task)


def test_closure_has_only_the_assigned_variables():
    def function():
        return early, late

    early = 1
    assert dict(introspection.closure_of(function)) == {"early": 1}
    late = 2


async def test_job_variables_are_those_of_running_code():
    def handler(amount):
        [in_comprehension] = [lambda: (item, amount) for item in range(1)]  # noqa: B023
        return introspection.job_variables(in_comprehension, None)

    assert handler(1) >= {"item", "amount"}
    assert introspection.job_variables(names_of, None) is None


@pytest.mark.parametrize("wait", [asyncio.wait_for, lambda future, timeout: asyncio.wait([future], timeout=timeout)])
async def test_timed_wait_shows_its_timeout_and_its_end(wait):
    async with started(wait(asyncio.Future(), None)) as untimed, started(wait(asyncio.Future(), 3_600)) as timed:
        found = TimedWait.of(timed)

        assert TimedWait.of(untimed) is None
        assert (found.timeout_s, found.has_ended) == (3_600, False)
    assert found.has_ended


async def test_task_that_wait_for_has_created_acts_as_its_owner():
    owner = asyncio.current_task()

    async def acting():
        return introspection.acting_task(owner)

    assert await asyncio.wait_for(acting(), 3_600) is owner
    assert await asyncio.wait_for(asyncio.create_task(acting()), 3_600) is owner
    assert await asyncio.create_task(acting()) is not owner


async def timers_of(function):
    owner = ContextVar("owner")

    async def owned():
        owner.set(function)
        await function()

    async with started(owned()), started(inner()):
        timers = Timers(lambda context: context.get(owner)).of(function)
    return sorted((round(one.remaining_s / 3_600), one.is_timeout) for one in timers)


async def test_sleep_is_a_timer_of_its_owner():
    assert await timers_of(inner) == [(1, False)]


async def test_timeout_is_told_from_other_timers():
    async def limited():
        async with asyncio.timeout(7_200):
            await inner()

    assert await timers_of(limited) == [(1, False), (2, True)]
