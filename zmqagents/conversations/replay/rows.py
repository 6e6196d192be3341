"""Tells what an object of SQLAlchemy or Django holds, without importing either, and without running a query.

Reading an expired or deferred attribute loads it, and even ``isinstance`` evaluates a lazy object of Django. In async
code that raises, perhaps just after a tool has committed. So only an object's class and ``__dict__`` are read.
"""

# ruff: noqa: SLF001 - Django prefixes its documented attributes, to keep them apart from fields

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, NamedTuple, Protocol

ROW_REMEDY = "the database may have it already; commit or save a row in the tool that changes it"


class RowState(NamedTuple):
    """The state of an object that stands for a row in a database, at one moment."""

    key: Any
    mapped: Collection[str]
    """The attributes that come from the database."""
    uncommitted: Collection[str] | None
    """Those that a rollback might change; None for Django, which doesn't track that."""
    originals: Mapping[str, Any]
    """The values that unflushed changes have replaced."""
    is_detached: bool = False
    """Whether it has left its SQLAlchemy session, as a row from a cache has."""

    def is_committed(self, name: str) -> bool:
        """Return whether the database is known to have this attribute's value."""
        return self.uncommitted is not None and name in self.mapped and name not in self.uncommitted


class WriteGuard(Protocol):
    """Keeps a call from being recorded while it has uncommitted writes, which no replay would make again."""

    async def run[T](self, subject: str, function: Callable[[], Awaitable[T]], is_failure: Callable[[T], bool]) -> T:
        """Make a call, such as ``"tool pay"``. Fails the turn if it succeeds and leaves a write uncommitted."""

    def begin(self, key: object, subject: str, is_current: Callable[[], bool]) -> None:
        """Note the start of a call that ``run`` can't wrap. ``is_current`` says whether its caller is inside it."""

    def end(self, key: object, *, is_finished: bool) -> Exception | None:
        """Note the end of such a call. Returns the error with which the turn must fail instead of recording it."""


def row_of(value: Any) -> RowState | None:
    """Return the state of a mapped object; None for any other value, and for one that was never stored."""
    cls = type(value)
    if hasattr(cls, "_sa_class_manager") and (state := vars(value).get("_sa_instance_state")) and state.has_identity:
        originals = dict(state.committed_state)
        # A flush forgets which attributes it has written.
        uncommitted = {*originals, *(vars(value) if _is_flushed(state) else ())}
        return RowState(state.identity, state.manager, uncommitted, originals, state.detached)
    if issubclass(cls, getattr(sys.modules.get("django.db.models"), "Model", ())) and not value._state.adding:
        fields = {field.attname for field in value._meta.concrete_fields}
        return RowState(vars(value).get(value._meta.pk.attname), fields, None, {})
    return None


def _is_flushed(state: Any) -> bool:
    """Return whether an open transaction has written the row. SQLAlchemy has no public way to ask that."""
    transaction = state.session and (state.session.get_nested_transaction() or state.session.get_transaction())
    while transaction and not any(state in getattr(transaction, name, ()) for name in ("_dirty", "_new")):
        transaction = transaction.parent
    return transaction is not None


def is_mapped(owner: object, name: str) -> bool:
    """Return whether this attribute comes from a database."""
    return (row := row_of(owner)) is not None and name in row.mapped


def without_committed(owner: object, attributes: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the attributes, except those that the next attempt loads from the database."""
    row = row_of(owner)
    return attributes if row is None else {name: it for name, it in attributes.items() if not row.is_committed(name)}


def is_lazy(value: Any) -> bool:
    """Return whether this is a lazy object of Django, such as ``request.user``, that is yet to be evaluated."""
    module: Any = sys.modules.get("django.utils.functional")
    return issubclass(type(value), getattr(module, "LazyObject", ())) and value._wrapped is module.empty
