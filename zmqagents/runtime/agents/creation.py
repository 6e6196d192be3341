"""The creation of an agent that has to wait, for an asynchronous factory or for its state.

It runs in a task of its own. In the task of the first message, that message's deadline would cancel it, and a factory
that takes longer than its callers wait would start over for each of them and never finish.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from autogen_core import Agent

from zmqagents._tasks import Exit, catch_exit, create_task
from zmqagents.runtime.agents.context import until
from zmqagents.runtime.serialization.exceptions import cancelled_itself


class Creation:
    """Runs ``work``, and gives its outcome to the waiting messages in order. ``ended`` is called after the last."""

    def __init__(self, work: Coroutine[Any, Any, Agent], ended: Callable[[Creation], None]) -> None:
        self._waiting: dict[asyncio.Future[Agent], None] = {}
        self._ended = ended
        with until(None):
            self.task = create_task(catch_exit(work))
        self.task.add_done_callback(lambda _: work.close())  # never awaited if the task is cancelled early
        self.task.add_done_callback(self._done)

    @property
    def waiting(self) -> int:
        """How many messages wait for the agent."""
        return len(self._waiting)

    async def wait(self) -> Agent:
        """The agent, or what creating it has raised. Cancelling this doesn't cancel the creation."""
        waiter: asyncio.Future[Agent] = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = None
        try:
            return await waiter
        finally:
            self._waiting.pop(waiter, None)

    def _done(self, task: asyncio.Task[Agent | Exit]) -> None:
        try:
            self._release(task.exception() or task.result())
        except asyncio.CancelledError as error:
            self._release(cancelled_itself(error))

    def _release(self, outcome: Agent | Exit | BaseException) -> None:
        """Repeats until all have resumed, so that a later message can't overtake them."""
        waiting = [waiter for waiter in self._waiting if not waiter.done()]
        for waiter in waiting:
            if isinstance(outcome, Exit):  # only the first message gets the request to exit
                waiter.set_exception(outcome.error)
                outcome = RuntimeError(f"creating the agent failed: {outcome.error!r}")
            elif isinstance(outcome, BaseException):
                waiter.set_exception(outcome)
            else:
                waiter.set_result(outcome)
        if waiting:
            self.task.get_loop().call_soon(self._release, outcome)
        else:
            self._ended(self)
