"""Warns of a tool that finishes without committing its writes to a SQLAlchemy session that ``options`` has yielded.

An error in place of the warning would itself roll those writes back. A replay stops if they were never committed.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import islice
from typing import Any

from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.messages import ToolCall, ToolResult
from zmqagents.runtime.api.current_job import warn_of_tool_change

MAX_LEVELS = 4  # as deep as options["config"]["configurable"]["db"].sync_session
MAX_MEMBERS = 50  # of each object, so that a catalog in `deps` doesn't slow down every turn

_UNCOMMITTED = (
    "a tool or node has finished without committing its writes to the SQLAlchemy session from options=. A pause, Stop,"
    " failure or crash rolls them back, and no replay repeats them: commit in the tool"
)
_LOST = (
    "a finished tool or node had not committed its writes to the SQLAlchemy session from options=, so they were rolled"
    " back when the turn paused or failed: commit in the tool"
)


def sessions_in(value: Any, levels: int = MAX_LEVELS) -> list[Any]:
    """Return the SQLAlchemy sessions in a value. It reads no property, which might run a query."""
    if (orm := sys.modules.get("sqlalchemy.orm")) is None or levels < 0:
        return []
    cls = type(value)  # isinstance would load a lazy object
    if issubclass(cls, orm.Session):
        return [value]
    members: Any = ()
    with suppress(AttributeError):  # it has no attributes, or an empty slot
        members = value if issubclass(cls, tuple) else [object.__getattribute__(value, slot) for slot in cls.__slots__]
    with suppress(AttributeError):
        members = (value if issubclass(cls, dict) else object.__getattribute__(value, "__dict__")).values() or members
    return [found for member in list(islice(members, MAX_MEMBERS)) for found in sessions_in(member, levels - 1)]


class SessionWatcher:
    """Checks a session whenever a tool of the turn finishes."""

    def __init__(self, session: Any, turn: TurnContext) -> None:
        self._session = session
        self._turn = turn
        self._open_calls: set[str] = set()
        self._has_sent_writes = False
        self._has_outlasted_tool = False
        self._is_autocommit = False

    def following_commits(self) -> AbstractContextManager[None]:
        """Follow the session during a block that includes the clean-up of ``options``, which may commit."""
        return self._listening(after_commit=lambda _: self._turn.recording.note_uncommitted_writes(None))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Check the session after each tool in the block, and at its end."""
        self._turn.tool_listeners = [*self._turn.tool_listeners, self._on_tool_part]
        with self._listening(
            after_begin=self._on_begin,
            after_flush=self._on_flush,
            do_orm_execute=self._on_execute,
            after_transaction_end=self._on_transaction_end,
        ):
            try:
                yield
                self._check()  # a graph's node needn't be a tool
            finally:
                if self._has_outlasted_tool:
                    warn_of_tool_change("tool-writes-uncommitted", _UNCOMMITTED)

    @contextmanager
    def _listening(self, **listeners: Callable[..., None]) -> Iterator[None]:
        event = sys.modules["sqlalchemy.event"]
        with ExitStack() as stack:
            for name, listener in listeners.items():
                event.listen(self._session, name, listener)
                stack.callback(event.remove, self._session, name, listener)
            yield

    def _on_begin(self, _session: object, _transaction: object, connection: Any) -> None:
        # SQLAlchemy has no public way to ask this that covers the engine's own setting.
        self._is_autocommit = getattr(connection, "_is_autocommit_isolation", bool)()

    def _on_flush(self, *_: object) -> None:
        self._has_sent_writes = True

    def _on_execute(self, state: Any) -> None:
        text = getattr(state.statement, "text", "").lstrip().lower()
        if state.statement.is_dml or text.startswith(("insert", "update", "delete")):
            self._has_sent_writes = True

    def _on_transaction_end(self, _session: object, transaction: Any) -> None:
        if transaction.parent is None:  # else it is a flush or a savepoint
            self._has_sent_writes = self._has_outlasted_tool = False
            self._turn.recording.note_uncommitted_writes(None)

    def _check(self) -> None:
        session = self._session
        has_open_writes = self._has_sent_writes and not self._is_autocommit
        with suppress(RuntimeError):  # another tool's thread is changing the session
            self._has_outlasted_tool = any(
                [has_open_writes, session.new, session.deleted, *map(session.is_modified, session.dirty)]
            )

    def _on_tool_part(self, part: ToolCall | ToolResult) -> None:
        if isinstance(part, ToolCall):
            self._open_calls.add(part.id)
        else:
            self._open_calls.discard(part.id)
            if not part.is_error:
                self._check()
        # While a call is open, the writes may be those of a tool that has yet to commit.
        if self._has_outlasted_tool and not self._open_calls:
            warn_of_tool_change("tool-writes-uncommitted", _UNCOMMITTED)
            self._turn.recording.note_uncommitted_writes(_LOST)
