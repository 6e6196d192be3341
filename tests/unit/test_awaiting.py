"""A forgotten ``await`` is an error where it would be a decision, and every way of awaiting still works."""

from __future__ import annotations

import asyncio
import copy
import inspect
import typing

import pytest

from zmqagents import step, wait_for_job, wait_for_signal
from zmqagents._awaiting import must_be_awaited
from zmqagents.conversations import ask

CALLS = {
    "ask": lambda: ask("Pay?", kind="approval"),
    "wait_for_signal": lambda: wait_for_signal("approval"),
    "wait_for_job": lambda: wait_for_job(None),
}


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("decide", [bool, lambda answer: answer != "no"], ids=["condition", "comparison"])
def test_result_that_was_not_awaited_decides_nothing(name, decide):
    with pytest.raises(TypeError, match=f"write `await {name}.*`is not None`"):
        decide(CALLS[name]())


@pytest.mark.parametrize("run", [step, step.options(timeout_s=60)], ids=["plain", "with options"])
async def test_stored_coroutine_of_a_step_is_true(run):
    pending = run("add", sum, [1, 2])
    assert pending
    assert await pending == 3


@pytest.mark.parametrize("function", [ask, wait_for_signal, wait_for_job, step])
def test_function_still_looks_like_a_coroutine_function(function):
    assert inspect.isfunction(function)
    assert inspect.iscoroutinefunction(function)
    assert inspect.signature(function).parameters
    assert "return" in typing.get_type_hints(function)
    assert copy.deepcopy(function) is function


@must_be_awaited
async def guarded(function, *arguments):
    return await step("guarded", function, *arguments)


async def test_every_way_of_awaiting_works():
    def call():
        return guarded(asyncio.sleep, 0.001, "result")

    first = call()
    assert inspect.iscoroutine(first)
    results = [await first, await asyncio.create_task(call()), await asyncio.wait_for(call(), 60)]
    assert [*results, *await asyncio.gather(call(), asyncio.shield(call()))] == 5 * ["result"]


async def test_cancellation_and_exceptions_pass():
    task = asyncio.create_task(guarded(asyncio.Event().wait))
    assert "guarded" in repr(task)
    await asyncio.sleep(0)
    assert task.get_stack()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    with pytest.raises(ZeroDivisionError):
        await guarded(divmod, 1, 0)
