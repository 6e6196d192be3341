"""Warns when a replay skips a call that has done something which its step doesn't restore.

The warnings wait in the turn's log, not in the step's record: a failure that a hook recovers from has no record.

*Rejected:* restoring a ``CapabilityState``. It may hold any object, and has no public setter.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from functools import partial
from typing import Any

from pydantic_ai import RunContext

from zmqagents._tasks import setting
from zmqagents.conversations import TurnContext, current_context
from zmqagents.pydantic_ai.outputs import is_loaded, state_owners
from zmqagents.runtime.api.current_job import warn_of_tool_change

_running: ContextVar[tuple[Losses, ...]] = ContextVar("zmqagents_pydantic_ai_losses", default=())


class Losses:
    """What a replay loses of one step: a call of a tool, an output function, or the handlers of deferred calls."""

    def __init__(self, turn: TurnContext, ctx: RunContext[Any], step: str) -> None:
        self._turn = turn
        self._step = step
        self._state_owners = state_owners(ctx)
        self.ctx = ctx
        self.warnings: set[str] = set()
        self._has_run = False

    async def watch(self, function: Callable[[], Awaitable[Any]]) -> Any:
        """Call the function, and log what a replay of it would lose."""
        self._has_run = True
        try:
            with setting(_running, (*_running.get(), self)):
                return await function()
        finally:
            if self.warnings or self._state_owners:  # an empty entry says that no state was used
                await self._turn.log_from_any_loop({"losses_of": self._step, "warnings": sorted(self.warnings)})

    def warn_if_replayed(self, further: Iterable[str] = ()) -> None:
        """Give the logged and the ``further`` warnings if the step, which has ended, was replayed."""
        if self._has_run:
            return
        logged = [entry["warnings"] for entry in self._turn.notes.log if entry.get("losses_of") == self._step]
        # Without an entry, it is unknown whether the call has used a state.
        possible = [_state_warning("may have used", owner) for owner in self._state_owners]
        for text in sorted(set(further).union(*(logged or [possible]))):
            warn_of_tool_change("tool-hooks-skipped", text)


def _state_warning(use: str, owner: str) -> str:
    is_in_function = (turn := current_context()) is not None and turn.runs_function
    return (
        f"a replayed call {use} a CapabilityState of {owner}, which is not restored: keep that data in deps, or use it"
        f" only in {'wrap_tool_execute' if is_in_function else 'tool hooks and pass replay_tool_hooks=True to host()'}"
    )


def note_loss(ctx: RunContext[Any], *warnings: str) -> None:
    """Add warnings to the running calls of this run. A delegate's run ends within its caller, which loses nothing."""
    for losses in _running.get():
        if losses.ctx.run_id == ctx.run_id:
            losses.warnings.update(warnings)


def watching_states(get_reader: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``CapabilityState.__get__``, which returns the function that reads the state."""

    def get(state: object, capability: object, /, *arguments: Any) -> Any:
        read = get_reader(state, capability, *arguments)
        return read if capability is None or current_context() is None else partial(_read_state, capability, read)

    return get


def _read_state(capability: Any, read: Callable[..., Any], /, ctx: Any, *arguments: Any, **options: Any) -> Any:
    # The call that loads a capability also activates it, and a replay does that again before the next request.
    if any(is_loaded(losses.ctx, capability) for losses in _running.get()):
        note_loss(ctx, _state_warning("has used", type(capability).__name__))
    return read(ctx, *arguments, **options)
