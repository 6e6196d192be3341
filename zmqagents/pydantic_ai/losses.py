"""Warns when a replay skips a call that has done something which its step doesn't restore.

It stops instead if the call has changed data that a capability keeps for the run, such as the count behind a limit.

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
from zmqagents.conversations.replay.values import MUTABLE_CONTAINERS, Packed, fields_of, holds_only_data
from zmqagents.pydantic_ai.outputs import is_loaded, state_owners
from zmqagents.runtime.api.current_job import warn_of_tool_change

_running: ContextVar[tuple[Losses, ...]] = ContextVar("zmqagents_pydantic_ai_losses", default=())


class _WatchedState:
    """An object that lasts for one run, so that a replay has a new one."""

    def __init__(self, value: object, text: str) -> None:
        self._value = value
        self.text = text
        self._before = {name: Packed(member, extended=True).data for name, member in self._members().items()}

    def _members(self) -> dict[str, Any]:
        return {"": self._value} if isinstance(self._value, MUTABLE_CONTAINERS) else fields_of(self._value)

    def has_changed(self) -> bool:
        """Return whether its data has changed. Creating a client doesn't count."""
        return any(
            Packed(member, extended=True).data != self._before.get(name) and holds_only_data(member)
            for name, member in self._members().items()
        )


class Losses:
    """What a replay loses of one step: a call of a tool, an output function, or the handlers of deferred calls."""

    def __init__(self, turn: TurnContext, ctx: RunContext[Any], step: str) -> None:
        self._turn = turn
        self._step = step
        self._state_owners = state_owners(ctx)
        self.ctx = ctx
        self.warnings: set[str] = set()
        self._states: dict[int, _WatchedState] = {}
        self._has_run = False

    def watch_state(self, value: object, text: str) -> None:
        """Make a replay stop with this text if the rest of the call changes the value."""
        if id(value) not in self._states:
            self._states[id(value)] = _WatchedState(value, text)

    async def watch(self, function: Callable[[], Awaitable[Any]]) -> Any:
        """Call the function, and log what a replay of it would lose."""
        self._has_run = True
        try:
            with setting(_running, (*_running.get(), self)):
                return await function()
        finally:
            changes = [state.text for state in self._states.values() if state.has_changed()]
            if changes or self.warnings or self._state_owners:  # an empty entry says that no state was used
                entry = {"losses_of": self._step, "warnings": sorted(self.warnings), "changes": changes}
                await self._turn.log_from_any_loop(entry)

    async def report_if_replayed(self, further: Iterable[str] = ()) -> None:
        """Stop or warn if the step, which has ended, was replayed. The ``further`` warnings were not logged."""
        if self._has_run:
            return
        entries = [entry for entry in self._turn.notes.log if entry.get("losses_of") == self._step]
        for entry in entries:
            for text in entry.get("changes", ()):
                await self._turn.recording.stop_for("tool-hooks-skipped", text)
        logged = [entry["warnings"] for entry in entries]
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
    state = read(ctx, *arguments, **options)
    # The call that loads a capability also activates it, and a replay does that again before the next request.
    if any(is_loaded(losses.ctx, capability) for losses in _running.get()):
        note_loss(ctx, _state_warning("has used", type(capability).__name__))
        for losses in _running.get():
            if losses.ctx.run_id == ctx.run_id:
                losses.watch_state(state, _state_warning("has changed", type(capability).__name__))
    return state
