"""The interface of built-in and custom state stores.

Claiming a row raises its version, and only the latest version may write. A stale instance of an agent therefore can't
overwrite the state of its successor.

``open_store`` puts a ``GroupCommit`` in front of every store. So a store has one call at a time to do, is closed and
opened again after a failure, and needs neither locks nor a pool of connections.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple, Protocol, runtime_checkable

from zmqagents.errors import StoreError

OUTCOMES_KEPT_S = 600
"""The minimum retention of an outcome. Calls are retried within seconds."""


class Row(NamedTuple):
    """The stored value and version of a key."""

    key: str
    """``type/key`` of an agent. Keys that begin with ``@`` are the runtime's own."""
    version: int
    value: bytes | None
    """None if the row was claimed, but never written."""


class Change(NamedTuple):
    """What to write to a row."""

    key: str
    version: int
    """The version of the latest claim. The change is rejected if the row's version differs."""
    value: bytes | None
    """None leaves the value as it is. An empty one deletes the row, and leaves its outcomes."""
    outcomes: Mapping[str, bytes] = MappingProxyType({})
    """Responses to persist with the change, by message id."""


@runtime_checkable
class Store(Protocol):
    """Storage for versioned rows. All processes that use the same database see the same rows.

    A method that fails raises any exception, and then may have done its work or not, but never a part of it. The keys
    in one call differ from each other.
    """

    async def open(self) -> str:
        """Connect, and create what is missing. Returns the random id that the data got when it was created."""

    async def claim(self, keys: Sequence[str]) -> list[Row]:
        """Give each row a higher version than it ever had, and return the rows in this order.

        Missing rows are created. ``next_version`` says which version to take.
        """

    async def commit(self, changes: Sequence[Change]) -> list[bool]:
        """Write the changes in one transaction, and return for each whether it was accepted.

        Accepted changes are durable on return. A change to a missing row is rejected. If this raises, the rows must be
        claimed again before the next commit, which a delayed write could otherwise overwrite.
        """

    async def outcomes(self, asked: Sequence[tuple[str, str]]) -> list[bytes | None]:
        """The persisted outcomes, by key and message id."""

    async def rows(self, prefix: str, after: str, limit: int) -> list[Row]:
        """The first ``limit`` rows whose keys begin with ``prefix`` and are greater than ``after``, sorted by key.

        Keys compare by code points, as Python's do.
        """

    async def forget(self, keys: Sequence[str]) -> None:
        """Delete rows and their outcomes."""

    async def close(self) -> None:
        """Release all resources. May be called at any time, and more than once."""


def next_version(former: int = 0) -> int:
    """The version for a row that had the version ``former`` until now: the time in microseconds, if that is higher.

    A counter would give versions a second time after data was lost, for example when a replica takes over.
    """
    return max(former + 1, time.time_ns() // 1_000)


def check_layout(found: int, known: int) -> None:
    """Raises StoreError if a newer version of this package has made the layout of the data."""
    if found > known:
        raise StoreError(
            f"a newer zmqagents made its layout ({found}; this one knows up to {known}): install that here"
        )
