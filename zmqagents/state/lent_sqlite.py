"""The connection through which a lender serves its SQLite file. To SQLite, it is one more process on that file."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from functools import partial
from pathlib import Path

from zmqagents.errors import StoreError
from zmqagents.state.clock import host_now_us
from zmqagents.state.engine import RejectedError
from zmqagents.state.loans import Tables
from zmqagents.state.sqlite_file import DatabaseFile
from zmqagents.state.sqlite_tables import SqliteTables
from zmqagents.state.sqlite_thread import SqliteThread


class LentSqliteFile:
    """A ``LentFile``. Unless it ``may_block``, a thread does the work, which costs each call two handovers."""

    def __init__(
        self,
        path: Path,
        identity: str,
        prepare: Callable[[sqlite3.Connection], None],
        *,
        durable: bool,
        may_block: bool,
    ) -> None:
        self._file = DatabaseFile(path, identity, prepare)
        self._durable = durable
        self._thread = None if may_block else SqliteThread(f"zmqagents lent {path.name}")

    async def read[T](self, work: Callable[[Tables], T]) -> T:
        """Run ``work`` without the file's lock."""
        return await self._run(partial(self._file.read, partial(_on_tables, work)))

    async def write[T](self, work: Callable[[Tables], T], *, needs_space: bool) -> T:
        """Run ``work`` in one transaction. Even a claim is flushed, since its borrower outlives a power cut here."""
        write = partial(self._file.write, partial(_on_tables, work), durable=self._durable, needs_space=needs_space)
        return await self._run(write)

    async def close(self) -> None:
        """Close the file, and end the thread."""
        if self._thread is None:
            self._file.close()
        else:
            await self._thread.stop(self._file.close)

    async def _run[T](self, call: Callable[[], T]) -> T:
        if self._thread is None:
            return self._reopening(call)
        return await self._thread.run(partial(self._reopening, call))

    def _reopening[T](self, call: Callable[[], T]) -> T:
        """Close the file after a failure, as ``GroupCommit`` does. The next call opens it again."""
        try:
            return call()
        except StoreError as error:
            if not isinstance(error, RejectedError):
                self._file.close()
            raise


def _on_tables[T](work: Callable[[Tables], T], db: sqlite3.Connection) -> T:
    return work(SqliteTables(db, host_now_us()))
