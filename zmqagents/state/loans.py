"""What a store gives to the member that lends it. ``lent.py`` performs the borrowers' requests on this."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from zmqagents.state.reads import OutcomePage, Read
from zmqagents.state.records import Transaction
from zmqagents.state.store import Row


class Tables(Protocol):
    """A store's data within one transaction. The methods are those of ``Engine``, but block, and know no chunks."""

    # ruff: noqa: D102

    now_us: int

    def read(self, reads: Sequence[Read]) -> list[Any]: ...

    def claim(self, keys: Sequence[str]) -> list[Row]: ...

    def transact(self, transactions: Sequence[Transaction]) -> list[bool]: ...

    def forget(self, keys: Sequence[str]) -> None: ...

    def list_outcomes(self, prefix: str, after: tuple[str, str] | None, limit: int) -> OutcomePage: ...

    def purge_outcomes(self, limit: int) -> int: ...


class LentFile(Protocol):
    """A connection to the lent data, for one call at a time. It opens on first use, and raises StoreError."""

    async def read[T](self, work: Callable[[Tables], T]) -> T:
        """Run ``work``, which changes nothing."""

    async def write[T](self, work: Callable[[Tables], T], *, needs_space: bool) -> T:
        """Run ``work`` in one transaction, which is durable on return."""

    async def close(self) -> None:
        """Release everything."""


class Loan(NamedTuple):
    """A store that can be lent."""

    identity: str
    place: str
    """The machine and the path of the file. Unlike the identity, it tells a copy from its original."""
    inode: int
    """The file's number, which tells that it is the same in a container with another name or path; 0 if unknown."""
    connect: Callable[..., LentFile]
    """Creates a connection. With ``may_block=True``, that may block the event loop on which it is used."""
