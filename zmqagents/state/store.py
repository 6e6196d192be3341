"""The interface of built-in and custom state stores.

Claiming a row raises its version, and only the latest version may write. A stale instance of an agent therefore can't
overwrite the state of its successor.

``open_store`` puts a ``GroupCommit`` in front of every store. So a store gets one call at a time, is reopened after a
failure, and needs neither locks nor a connection pool.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple, Protocol, runtime_checkable

from zmqagents.errors import StoreError
from zmqagents.state.clock import host_now_us

OUTCOMES_KEPT_S = 600
"""The minimum retention of an outcome. Calls are retried within seconds."""


class Row(NamedTuple):
    """The stored value and version of a key."""

    key: str
    """``type/key`` of an agent. Keys that start with ``@`` belong to the runtime."""
    version: int
    value: bytes | None
    """The stored state; None if the row was claimed, but never written."""


class Change(NamedTuple):
    """What to write to a row."""

    key: str
    version: int
    """The version of the latest claim. The change is rejected if the row's version differs."""
    value: bytes | None
    """The new value. None leaves it as it is. An empty one deletes the row, and leaves its outcomes."""
    outcomes: Mapping[str, bytes] = MappingProxyType({})
    """Responses to persist with the change, by message id."""


@runtime_checkable
class Store(Protocol):
    """Storage for versioned rows. All processes that use the same database see the same rows.

    A method that fails may raise any exception, and must have done either all of its work or none. The keys in one
    call are distinct.

    Claiming a row raises its version, and only the latest version may write. That fences off a replaced instance of an
    agent. A production store should also expire outcomes after ten minutes, flush to disk, and not block the event
    loop.

    A custom store gets whole states instead of changed chunks. With it, each process schedules by its own machine's
    clock, so those clocks must agree. The built-in stores use the database's clock, which each process reads at least
    every 30 seconds.

    These methods serve state and reminders. Jobs, cron schedules, durable events, stored dead letters, ``expire_s`` and
    the detection of a split cluster also need those of ``RecordStore``.
    """

    async def open(self) -> str:
        """Connect, and create anything that is missing.

        Returns:
            The random id that was assigned when the data was created.
        """

    async def claim(self, keys: Sequence[str]) -> list[Row]:
        """Give each row a higher version than it ever had, and return the rows in this order.

        Missing rows are created. ``next_version`` gives a suitable version.
        """

    async def commit(self, changes: Sequence[Change]) -> list[bool]:
        """Write the changes in one transaction, and return for each whether it was accepted.

        Accepted changes are durable on return. A change to a missing row is rejected. If this raises, the rows must be
        claimed again before the next commit, which a delayed write could otherwise overwrite.
        """

    async def outcomes(self, asked: Sequence[tuple[str, str]]) -> list[bytes | None]:
        """Return the persisted outcomes, by key and message id."""

    async def rows(self, prefix: str, after: str, limit: int) -> list[Row]:
        """Return the first ``limit`` rows whose keys start with ``prefix`` and are greater than ``after``, in order.

        Keys compare by code points, as Python's do.
        """

    async def forget(self, keys: Sequence[str]) -> None:
        """Delete rows and their outcomes."""

    async def close(self) -> None:
        """Release all resources. May be called at any time, and more than once."""


async def read_value(store: Store, key: str) -> bytes:
    """Read a row's value without claiming the row. The result is empty if there is no such row or value."""
    return next((row.value or b"" for row in await store.rows(key, "", 1) if row.key == key), b"")


def next_version(former: int = 0) -> int:
    """Choose the version for a row that is being claimed.

    A plain counter would reuse versions after data was lost, for example when a replica takes over.

    Args:
        former: The row's current version, or 0 if it is missing.

    Returns:
        This host's time in microseconds, or ``former + 1`` if that is higher.
    """
    return max(former + 1, host_now_us())


def check_layout(found: int, known: int) -> None:
    """Raise StoreError if the data has the layout of a newer release."""
    if found > known:
        raise StoreError(
            f"its layout ({found}) is from a newer zmqagents, and this one supports up to {known}: upgrade it"
        )
