"""What a job's handler calls to store its progress, and to wait without running."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, ParamSpec, TypeVar, cast, overload

from zmqagents.runtime import validation
from zmqagents.runtime.durable.execution.attempt import current_attempt, current_steps
from zmqagents.runtime.durable.execution.steps import StepRunner

P = ParamSpec("P")
T = TypeVar("T")

MAX_NAME_CHARS = 256


@overload
async def step(name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
@overload
async def step(name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
async def step(name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a function and store its result, so that later attempts of this job get that result instead.

    Outside a job, it only calls the function. A step that raises is not stored.

    Args:
        name: Identifies the step, with the count of equal names before it. Concurrent tasks need different names.
        function: A sync or async function. A sync one runs in the event loop.
        *args: Its arguments, which are not stored or compared.
        **kwargs: Its keyword arguments.

    Returns:
        What the function returned, now or in an earlier attempt. It can be any value that a message can be, or that
        an agent's state can hold.

    Raises:
        SerializationError: The result can't be stored.
        MessageTooLargeError: The result is over half of ``max_message_bytes``.
        JobError: The job has reached its limit of steps.
        RuntimeError: Concurrent tasks use the same name.
    """
    if inspect.iscoroutine(given := cast("object", function)):
        given.close()  # else a second warning would follow the error
    validation.check("function", function, Callable, "a function and then its arguments, as in step('ask', ask, text)")
    check_name(name)
    if (steps := current_steps()) is not None:
        return await steps.step(name, partial(function, *args, **kwargs))
    result = function(*args, **kwargs)
    return await result if inspect.isawaitable(result) else result


async def wait_for_signal(name: str, timeout_s: float | None = None) -> Any:
    """Wait for the job's next signal with this name. The job is suspended meanwhile, and then runs from the top.

    Args:
        name: The name that is passed to ``Job.signal``.
        timeout_s: Counts from when the job first reached this wait. By default there is no limit.

    Returns:
        The signal's value.

    Raises:
        TimeoutError: No signal came in time.
        RuntimeError: It was called outside a job or inside a step, or concurrent tasks use the same name.
    """
    timeout_ms = None if timeout_s is None else validation.as_milliseconds("timeout_s", timeout_s)
    steps = _steps_for("wait_for_signal", check_name(name))
    value = await steps.wait("signal", name, timeout_ms)
    if value is None:
        raise TimeoutError(f"the signal {name!r} did not come within timeout_s={timeout_s}")
    return steps.codec.decode(value, response=True)


async def durable_sleep(name: str, duration_s: float) -> None:
    """Sleep across restarts. The job is suspended meanwhile, and then runs from the top.

    Args:
        name: Identifies the sleep, as with ``step``.
        duration_s: Counts from when the job first reached this sleep.

    Raises:
        RuntimeError: It was called outside a job or inside a step, or concurrent tasks use the same name.
    """
    duration_ms = validation.as_milliseconds("duration_s", duration_s)
    await _steps_for("durable_sleep", check_name(name)).wait("sleep", name, duration_ms)


def is_recording() -> bool:
    """Whether ``step`` stores its result here, and every host of the agent's type could continue the job then."""
    attempt = current_attempt.get()
    return attempt is not None and attempt.runs_this_code() and attempt.all_hosts_run_steps()


def check_name(name: str) -> str:
    """Returns the name of a step, a wait or a signal. Raises TypeError or ValueError."""
    validation.check("name", name, str, "a string, such as 'approval'")
    if not 0 < len(name) <= MAX_NAME_CHARS or not name.isprintable():
        raise ValueError(f"name={name!r:.80}: write 1 to {MAX_NAME_CHARS} printable characters")
    return name


def _steps_for(function: str, name: str) -> StepRunner:
    if (steps := current_steps()) is None:
        raise RuntimeError(
            f"{function}({name!r}) was called outside the handler of a job, and only a job can wait: send the message"
            " with runtime.submit"
        )
    return steps
