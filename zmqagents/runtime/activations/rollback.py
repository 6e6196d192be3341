"""Undoes the state changes of an interrupted call or a failed reminder, so that a retry doesn't apply them twice.

Only a handler that holds its agent's exclusive lock (``per_agent=1``) can be rolled back. The agent is reloaded from
the state that it had before the handler, plus the changes of other handlers that have responded meanwhile
(``interleaving.py``). If the handler has changed nothing, the instance is retained, including the attributes that
``save_state`` doesn't save.

If the failed handler's changes can't be separated from the others', all changes are committed, and its retry is
refused. That is the lesser harm: a caller that got a response relies on its change, whereas a caller that got an error
knows that its handler may have run.

*Rejected:* calling ``load_state`` on the same instance, which wouldn't undo changes to unsaved attributes; and waiting
for running interleaved handlers to finish, since they may themselves be waiting for the retry.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from autogen_core import Agent

from zmqagents._logging import Log
from zmqagents._tasks import create_task
from zmqagents._text import abridged, printable
from zmqagents.errors import SerializationError, StateError
from zmqagents.runtime.activations.activation import Activation
from zmqagents.runtime.activations.interleaving import OtherChanges
from zmqagents.runtime.activations.persistence import state_of
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.serialization.state import decode_state, encode_state

logger = Log()

SAVE_S = 1.0  # for a save_state() that waits; a rollback can't be cancelled, so a stop waits for it
MAX_KEYS_CHARS = 500  # the keys of a state may be data, and there may be any number of them


class Rollbacks:
    """Undoes the state changes of interrupted calls and failed reminders, so that a retry doesn't apply them twice."""

    def __init__(self, states: StateManager) -> None:
        self._states = states
        self._log = Log()

    async def undo(self, activation: Activation, others: OtherChanges, message_class: type[Any], what: str) -> bool:
        """Undo a failed or interrupted handler's changes, but keep those in ``others``, even if this is cancelled.

        ``what`` tells the log what happened, such as "was cut off". Unless the activation has ended afterwards, nothing
        was undone, and the caller must commit the state. Returns False if changes of the handler stay in that state.
        """
        with self._states.lock_extended(activation):
            undoing = create_task(self._undo(activation, others, message_class, what))
            # Cancellation is ignored, because a half-finished rollback would lose the other handlers' changes.
            while not undoing.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([undoing])
            is_undone = undoing.result()
            if is_undone and activation.pending_records is not None:  # the instance stays if its state is unchanged
                activation.pending_records.discard()
            return is_undone

    async def _undo(self, activation: Activation, others: OtherChanges, message_class: type[Any], what: str) -> bool:
        agent = activation.agent
        await self._states.wait_for_snapshot(activation)  # of an earlier call, whose caller still waits
        if others.base is None:
            current = await _state_of(agent)
            matches_store = current is not None and hash(current) == activation.digest
            if matches_store and others.state is None:
                return True
            await others.load_base()
        current = await _state_of(agent)
        # Nothing suspends from here until the instance is dropped, so no further handler can respond from it.
        restored = others.state or others.base
        keys = changed_keys(others.with_running() or restored, current)
        if activation.ended or keys == []:
            return True
        handler = f"the handler of {type(agent).__name__} for {message_class.__name__}"
        if others.is_mixed:
            _warn_of_mixed(handler, activation, what, keys)
            return False
        classes: tuple[type, type] = type(agent), message_class
        self._log.warn_once(
            "state-rolled-back",
            classes,
            "%s %s, so its changes to %s were discarded, and a retry would make them again. Its events and jobs are"
            " not undone. If the changes must last, as with progress, a failure count or an issued number, write"
            " @persistent(roll_back=False) above the class. This is logged once for each handler",
            handler,
            what,
            _listed(keys),
        )
        reason = f"{handler} {what}, and the agent was rolled back"
        if restored is None:  # the store or save_state() fails, and no other handler has changed anything
            self._states.discard(activation, reason)
            return True
        try:
            await self._states.roll_back(activation, restored, reason)
        except StateError as error:
            logger.warning(
                "rollback-commit-failed",
                "could not commit the rollback of %s, so the changes that it should have preserved are lost: %s",
                printable(activation.key),
                error,
            )
        return True


def _warn_of_mixed(handler: str, activation: Activation, what: str, keys: list[str] | None) -> None:
    logger.warning(
        "rollback-skipped",
        "%s %s in %s, and is not rolled back, so its retry is refused: its changes to %s can't be separated from"
        " those of an interleaved or re-entrant handler that has responded meanwhile. Change the state after the"
        " handler's last await, or write @persistent(roll_back=False) above the class if it stores its progress",
        handler,
        what,
        printable(activation.key),
        _listed(keys),
    )


def _listed(keys: list[str] | None) -> str:
    return "the state" if keys is None else abridged(", ".join(keys), MAX_KEYS_CHARS)


async def _state_of(agent: Agent) -> bytes | None:
    """Return the agent's encoded state, or None if ``save_state`` raises or takes longer than ``SAVE_S``.

    Either can happen when an interrupted handler has left the agent inconsistent.
    """
    # Not asyncio.wait_for(), which may yield to the event loop and so let other handlers change the state.
    task = asyncio.current_task()
    timer = None if task is None else asyncio.get_running_loop().call_later(SAVE_S, task.cancel)
    try:
        return await state_of(agent)
    except Exception, asyncio.CancelledError:  # noqa: BLE001 - then the handler counts as having changed it
        return None
    finally:
        if timer is not None:
            timer.cancel()


def changed_keys(before: bytes | None, after: bytes | None) -> list[str] | None:
    """Return the ``repr`` of each top-level key that differs; None if either state is missing or unreadable."""
    if before is None or after is None:
        return None
    try:
        old, new = members_of_state(before), members_of_state(after)
    except SerializationError:
        return None
    return [repr(key) for key in old | new if old.get(key) != new.get(key)]


def members_of_state(state: bytes) -> dict[Any, bytes]:
    """Split an encoded state into its top-level keys and their encoded values.

    Decoded values would not compare exactly: 1 equals True, and NaN doesn't equal itself.
    """
    return {key: encode_state({"value": value}) for key, value in decode_state(state).items()}
