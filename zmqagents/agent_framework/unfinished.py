"""Undoes or reports the changes of an unfinished step, which would find them when it runs again on the same agent."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from zmqagents.agent_framework.effects import Container, StepEffects
from zmqagents.conversations.context import TurnContext
from zmqagents.runtime.api.agents import Stepwise
from zmqagents.runtime.api.current_job import warn_of_tool_change


def _may_run_again(turn: TurnContext) -> bool:
    return turn.may_be_continued or bool(turn.requests)


async def counted_once[T](turn: TurnContext, counters: Sequence[Container], call: Coroutine[Any, Any, T]) -> T:
    """Await a tool call. If it is cut off, it gives back what it has used of a budget, such as ``max_invocations``.

    Only changes during its own resumptions count, since parallel calls and other turns use the same counters.
    """
    used: defaultdict[tuple[int, str], float] = defaultdict(int)

    def values() -> dict[tuple[int, str], float]:
        return {
            (index, name): value
            for index, container in enumerate(counters)
            for name, value in _numbers_in(container.value)
        }

    def add_changes(before: dict[tuple[int, str], float]) -> None:
        for key, value in values().items():
            if before.get(key, value) != value:
                used[key] += value - before[key]

    try:
        return await Stepwise(call, lambda: partial(add_changes, values()))
    except asyncio.CancelledError:
        if turn.token.is_cancelled() and _may_run_again(turn):  # else the agent's own timeout has ended the call
            for (index, name), amount in used.items():
                counters[index].assign(name, getattr(counters[index].value, name) - amount)
        raise


def _numbers_in(owner: object) -> Iterator[tuple[str, float]]:
    """Return the owner's numeric attributes. A counter may be an attribute of the class until it first changes."""
    attributes = {name: value for cls in reversed(type(owner).__mro__) for name, value in vars(cls).items()}
    attributes |= getattr(owner, "__dict__", {})
    return ((name, value) for name, value in attributes.items() if type(value) in (int, float))


@contextmanager
def warning_of_repeats(turn: TurnContext, effects: StepEffects, executor_id: str) -> Iterator[None]:
    """Warn if an unfinished handler has changed its executor's attributes.

    They can't be restored, since they may hold what others share.
    """
    try:
        yield
    except Exception, asyncio.CancelledError:
        if _may_run_again(turn) and (names := effects.changed_members()):
            warn_of_tool_change(
                "executor-change-repeated",
                f"executor {executor_id} has changed {', '.join(map(repr, names))} and not finished, so a retry or an"
                " answer changes that again: give it on_checkpoint_save and on_checkpoint_restore",
            )
        raise
