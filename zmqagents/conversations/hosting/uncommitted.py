"""Warns of a tool that finishes without committing its writes to a SQLAlchemy session that ``options`` has yielded.

An error in place of the warning would itself roll those writes back.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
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


@contextmanager
def watching(session: Any, turn: TurnContext) -> Iterator[None]:
    """Check the session whenever a tool finishes, and at the end of the block."""
    open_calls: set[str] = set()
    has_sent_writes = has_outlasted_tool = False

    def on_flush(*_: object) -> None:
        nonlocal has_sent_writes
        has_sent_writes = True

    def on_execute(state: Any) -> None:
        text = getattr(state.statement, "text", "").lstrip().lower()
        if state.statement.is_dml or text.startswith(("insert", "update", "delete")):
            on_flush()

    def on_transaction_end(_: object, transaction: Any) -> None:
        nonlocal has_sent_writes, has_outlasted_tool
        if transaction.parent is None:  # else it is a flush or a savepoint
            has_sent_writes = has_outlasted_tool = False

    def check() -> None:
        nonlocal has_outlasted_tool
        with suppress(RuntimeError):  # another tool's thread is changing the session
            has_outlasted_tool = any(
                [has_sent_writes, session.new, session.deleted, *map(session.is_modified, session.dirty)]
            )

    def on_tool_part(part: ToolCall | ToolResult) -> None:
        (open_calls.add if isinstance(part, ToolCall) else open_calls.discard)(part.id)
        if isinstance(part, ToolResult) and not part.is_error:
            check()
        if has_outlasted_tool and not open_calls:  # else the writes may be those of a tool that has yet to commit
            warn_of_tool_change(_UNCOMMITTED)

    turn.tool_listeners = [*turn.tool_listeners, on_tool_part]
    event = sys.modules["sqlalchemy.event"]
    listeners = {"after_flush": on_flush, "do_orm_execute": on_execute, "after_transaction_end": on_transaction_end}
    with ExitStack() as stack:
        for name, listener in listeners.items():
            event.listen(session, name, listener)
            stack.callback(event.remove, session, name, listener)
        try:
            yield
            check()  # a graph's node needn't be a tool
        finally:
            if has_outlasted_tool:
                warn_of_tool_change(_UNCOMMITTED)
