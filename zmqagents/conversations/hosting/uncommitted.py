"""Fails a tool that leaves writes uncommitted in a SQLAlchemy session from ``options``, before the tool is recorded.

A pause, a stop, a failure or a crash would roll those writes back, and a replay would report the tool's success.

Each write has *suspects*: the running calls that may have made it. A statement or a new row is noticed at once, so it
belongs to the calls around its author. A session has no event for a changed attribute or a deletion, so those belong to
all calls that were running. The last of them fails, and a replay stops if it would skip an earlier one.

A write outside all calls has no suspect, since every replay makes it again.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import islice
from typing import Any

from zmqagents._tasks import setting
from zmqagents.conversations.replay.changed_objects import current_changed_objects
from zmqagents.conversations.replay.recording import Recording

MAX_LEVELS = 4  # as deep as options["config"]["configurable"]["db"].sync_session
MAX_MEMBERS = 50  # of each object, so that a catalog in `deps` doesn't slow down every turn

_UNCOMMITTED = (
    "{} has ended without committing its writes to the SQLAlchemy session from options=, which a pause or a retry"
    " would roll back: call commit() in it, and let options= yield the session without begin()"
)
_LOST = (
    "a finished tool or node had not committed its writes to the SQLAlchemy session from options=, so they were rolled"
    " back when the turn paused or failed: commit in the tool"
)
_COMMENT = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)
_WRITE = re.compile(
    r"\s*(?:(?:insert|update|delete|replace|merge|truncate)\b"
    r"|with\b.*\b(?:(?:insert|merge)\s+into|delete\s+from|update\s+\S+\s+set)\b)",
    re.DOTALL | re.IGNORECASE,
)

_entered: ContextVar[tuple[object, ...]] = ContextVar("zmqagents_guarded_calls", default=())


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


@dataclass(eq=False)
class _Call:
    """A running tool, step or node."""

    subject: str
    is_current: Callable[[], bool]
    """Returns whether the caller runs inside it."""
    outer: set[_Call]


@dataclass(eq=False)
class _Write:
    suspects: set[_Call]
    objects: object = None
    """Keeps the ids unique by which an unflushed write is known."""


class SessionGuard:
    """The ``WriteGuard`` for the sessions of one attempt at a turn."""

    def __init__(self, sessions: Iterable[Any], recording: Recording) -> None:
        self._recording = recording
        self._calls: dict[object, _Call] = {}
        self._watchers = [_SessionWatcher(session, self) for session in dict.fromkeys(sessions)]
        self._failure: RuntimeError | None = None
        self._doubtful: set[_Write] = set()
        """The uncommitted writes that a recorded call may have made."""
        self._is_cleaning_up = False

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Follow the sessions during a block that includes the clean-up of ``options``, which may commit."""
        with ExitStack() as stack:
            for watcher in self._watchers:
                watcher.listen(stack)
            yield

    @contextmanager
    def guarding(self) -> Iterator[None]:
        """Check the turn's calls during the block."""
        self._recording.write_guard = self
        try:
            yield
        finally:
            self._recording.write_guard = None
            self._is_cleaning_up = True

    async def run[T](self, subject: str, function: Callable[[], Awaitable[T]], is_failure: Callable[[T], bool]) -> T:
        """See ``WriteGuard``."""
        key = object()
        self.begin(key, subject, lambda: key in _entered.get())
        try:
            with setting(_entered, (*_entered.get(), key)):
                result = await function()
        except BaseException:
            self.end(key, is_finished=False)
            raise
        if is_failure(result):  # the model is told so, and the calls around this one have claimed nothing
            self._excuse(self._calls[key])
        failure = self.end(key, is_finished=True)
        if failure is not None:
            current_changed_objects().failure = failure  # so the turn fails even if the agent handles it
            raise failure
        return result

    def begin(self, key: object, subject: str, is_current: Callable[[], bool]) -> None:
        """See ``WriteGuard``."""
        self._writes()  # the earlier ones are not this call's
        outer = {call for call in self.running_calls() if call.is_current()}
        self._calls[key] = _Call(subject, is_current, outer)

    def end(self, key: object, *, is_finished: bool) -> Exception | None:
        """See ``WriteGuard``."""
        writes = self._writes()
        call = self._calls.pop(key, None)
        if call is None or not is_finished:
            return None
        others = self.running_calls() - call.outer
        own = [write for write in writes if call in write.suspects]
        if any(write.suspects.isdisjoint(others) for write in own):
            self._failure = RuntimeError(_UNCOMMITTED.format(f"the {call.subject}"))
            return self._failure
        if own:  # a call beside this one may have made them, and may still commit
            self._doubtful.update(own)
            self._recording.note_uncommitted_writes(_LOST)
        return None

    def _excuse(self, call: _Call) -> None:
        for write in self._writes():
            if call in write.suspects:
                write.suspects -= {call, *call.outer}

    def _writes(self) -> list[_Write]:
        return [write for watcher in self._watchers for write in watcher.writes()]

    def running_calls(self) -> set[_Call]:
        """Return the calls that have begun and not ended."""
        return set(self._calls.values())

    def calls_around(self) -> set[_Call]:
        """Return the calls that the caller runs in. A thread without their context may belong to any."""
        running = self.running_calls()
        return {call for call in running if call.is_current()} or running

    def check_commit(self) -> None:
        """Raise if a call has failed the check. Its retry would repeat what a clean-up or another tool commits."""
        if self._failure is not None:
            raise self._failure

    def note_end(self, writes: Iterable[_Write], *, is_committed: bool) -> None:
        """Note that these writes were committed or rolled back. A rollback by the clean-up loses them."""
        if self._doubtful and (is_committed or not (self._is_cleaning_up or self._failure)):
            self._doubtful.difference_update(writes)
            if not self._doubtful:
                self._recording.note_uncommitted_writes(None)


class _SessionWatcher:
    """Collects the uncommitted writes of one session, by SQLAlchemy's events."""

    def __init__(self, session: Any, guard: SessionGuard) -> None:
        self._session = session
        self._guard = guard
        self._listeners = ExitStack()
        self._unflushed: dict[object, _Write] = {}
        self._sent: list[_Write] = []
        self._savepoints: dict[object, int] = {}
        """How many writes had been sent before each."""
        self._flush: object = None
        """The subtransaction of the running flush, whose statements belong to the authors of the changes."""
        self._connections: set[Any] = set()
        self._may_miss_connection = session.in_transaction()
        self._is_autocommit = False

    def listen(self, stack: ExitStack) -> None:
        """Follow the session until the stack is closed."""
        stack.enter_context(self._listeners)
        listeners: dict[str, Callable[..., object]] = {
            "transient_to_pending": self._on_add,
            "do_orm_execute": self._on_execute,
            "before_flush": self._before_flush,
            "after_flush": self._after_flush,
            "after_begin": lambda _session, _transaction, connection: self._follow(connection),
            "after_transaction_create": self._on_transaction,
            "after_soft_rollback": self._on_rollback,
            "before_commit": lambda _: self._guard.check_commit(),
            "after_commit": self._on_commit,
            "after_transaction_end": self._on_transaction_end,
        }
        for name, listener in listeners.items():
            self._add_listener(self._session, name, listener)

    def _add_listener(self, target: Any, name: str, listener: Callable[..., object]) -> None:
        event = sys.modules["sqlalchemy.event"]
        event.listen(target, name, listener)
        self._listeners.callback(event.remove, target, name, listener)

    def writes(self) -> list[_Write]:
        """Return the uncommitted writes. The running calls become the suspects of those that are new."""
        with suppress(RuntimeError):  # another tool's thread is changing the session
            running, known = self._guard.running_calls(), self._unflushed
            changes = _changes_in(self._session)
            self._unflushed = {key: known.get(key) or _Write(set(running), objects) for key, objects in changes}
        return [*self._unflushed.values(), *self._sent]

    def _on_add(self, _session: object, row: object) -> None:
        for key, objects in [((id(row), "new"), row), *_changes_of(row)]:
            self._unflushed[key] = _Write(self._guard.calls_around(), objects)

    def _before_flush(self, *_: object) -> None:
        self.writes()
        if self._session.bind is not None:
            self._find_connection({})

    def _after_flush(self, *_: object) -> None:
        flushed, self._unflushed = list(self._unflushed.values()), {}
        if self._is_autocommit:
            self._guard.note_end(flushed, is_committed=True)
        else:
            self._sent += flushed

    def _on_execute(self, state: Any) -> None:
        self._find_connection(dict(state.bind_arguments))

    def _find_connection(self, bind_arguments: dict[str, Any]) -> None:
        """Follow a connection that ``options`` may have opened. The session is about to use it, so it costs nothing."""
        if self._may_miss_connection and self._guard.running_calls():
            with suppress(Exception):  # the session's own attempt raises it
                self._follow(self._session.connection(bind_arguments))

    def _follow(self, connection: Any) -> None:
        # SQLAlchemy has no public way to ask this that covers the engine's own setting.
        self._is_autocommit = getattr(connection, "_is_autocommit_isolation", bool)()
        if not self._is_autocommit and connection not in self._connections:
            self._connections.add(connection)
            self._add_listener(connection, "after_cursor_execute", self._on_statement)

    def _on_statement(self, _connection: object, cursor: Any, statement: str, *_: object) -> None:
        has_no_match = cursor.rowcount == 0 and cursor.description is None  # RETURNING counts only fetched rows
        if self._flush is None and not has_no_match and _WRITE.match(_COMMENT.sub(" ", statement)):
            self._sent.append(_Write(self._guard.calls_around()))

    def _on_transaction(self, _session: object, transaction: Any) -> None:
        if transaction.nested:
            self._savepoints[transaction] = len(self._sent)
        elif transaction.parent is not None and self._unflushed:  # without changes, it is a bulk operation
            self._flush = transaction

    def _on_rollback(self, _session: object, transaction: Any) -> None:
        if transaction in self._savepoints:
            start = self._savepoints.pop(transaction)
            self._guard.note_end(self._sent[start:], is_committed=False)
            del self._sent[start:]

    def _on_commit(self, session: Any) -> None:
        if not session.in_nested_transaction():
            self._guard.note_end(self._sent, is_committed=True)

    def _on_transaction_end(self, _session: object, transaction: Any) -> None:
        if transaction is self._flush:
            self._flush = None
        if transaction.parent is None:
            self._guard.note_end([*self._unflushed.values(), *self._sent], is_committed=False)
            self._unflushed, self._sent, self._savepoints = {}, [], {}
            self._may_miss_connection = False


def _changes_in(session: Any) -> Iterator[tuple[object, object]]:
    """Yield a key for each unflushed change, with the objects whose ids are in it."""
    for row in session.deleted:
        yield (id(row), "deleted"), row
    for row in session.new:
        yield (id(row), "new"), row
    for row in (*session.new, *session.dirty):
        yield from _changes_of(row)


def _changes_of(row: object) -> Iterator[tuple[object, object]]:
    for attribute in sys.modules["sqlalchemy"].inspect(row).attrs:
        history = attribute.history  # this loads nothing
        if history.has_changes():
            values = [*history.added, *history.deleted]
            yield (id(row), attribute.key, *map(id, values)), (row, values)
