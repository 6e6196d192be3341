"""The connection to an SQLite file, its lock, and what happens if the file is full or replaced.

Before each transaction it takes a lock on a file beside the database: the kernel grants it to waiting processes in
turn, whereas SQLite's own lock is polled, and can starve a process.

SQLite goes on using a file that was deleted or replaced. So each request compares the open files with those at the
path, and a commit does so again before it is confirmed. A restore in place (``.restore``) changes the schema's version.

SQLite also applies a write-ahead log to whichever file it finds beside it. A crash leaves the log behind, so the lock
file notes which database that belongs to.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NoReturn, TypeAlias

from zmqagents._platform.locks import FileLock
from zmqagents.errors import StoreError
from zmqagents.state.engine import NO_STORE, FullError, GoneError, RejectedError, SeveralIdentitiesError
from zmqagents.state.sqlite_reserve import DiskReserve

_FileId: TypeAlias = tuple[int, int] | None  # device and inode; None if there is no file

NOW_MS = "SELECT CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)"
# Row ids follow the order of insertion, and so of expiry.
PURGE_OUTCOMES = """
DELETE FROM outcomes INDEXED BY outcomes_by_message WHERE (key, message_id) IN (
    SELECT key, message_id FROM (SELECT key, message_id, kept_until FROM outcomes ORDER BY rowid LIMIT ?)
    WHERE kept_until < {}
)
"""

_FULL = "is full"
_PURGED_WHEN_FULL = 256
_MAX_PAGES = 0xFFFFFFFE  # the most that SQLite supports
_CACHED_STATEMENTS = 512  # each row count needs its own statement
_MAX_IDLE_LOG_BYTES = 16 << 20  # the log grows beside a long reader, such as a backup, and would keep that size
_LOCKED_S = 5.0  # how long to wait for a program that doesn't use our lock file, such as a backup

# Network file systems, where SQLite's write-ahead log would be damaged.
_NETWORK_FILE_SYSTEMS = {"afs", "ceph", "cifs", "fuse.glusterfs", "fuse.sshfs", "lustre", "nfs", "nfs4", "smb3"}

# Advice, by substring of SQLite's message.
_ADVICE = {
    _FULL: "free up disk space",
    "readonly": "let this user write to the file and its folder",
    "unable to open": "let this user write to the file and its folder",
    "is locked": "another program holds its lock; stop that program",
    "not a database": "name another file, or move this one away",
    "malformed": "restore a backup, or what `sqlite3 FILE .recover` can read of it",
    "I/O error": "check the disk, and the log of the system",
}


class _SchemaChangedError(Exception):
    """Another connection has restored a backup into the file, or has changed its tables."""


class DatabaseFile:
    """The connection to a file, and the lock beside it. Used by one thread; raises StoreError for what SQLite raises.

    With an ``identity``, the file must have it. ``prepare`` runs in a transaction whenever the file has been opened.
    """

    def __init__(self, path: Path, identity: str, prepare: Callable[[sqlite3.Connection], None]) -> None:
        self._path = path
        self._lock_path = Path(f"{path}-lock")
        self._identity = identity
        self._prepare = prepare
        self._resources = ExitStack()
        self._reserve = DiskReserve(path)
        self._is_open = False

    def open(self) -> str:
        """Connect, prepare the file, and return the identity of the data."""

        def prepare(db: sqlite3.Connection) -> tuple[str, int]:
            self._prepare(db)
            return _identity_of(db), _schema_version(db)

        self.close()
        with _as_store_errors():
            self._connect()
            self._identity, self._schema_version = self._write(prepare, durable=True, needs_space=False)
            self._log_id = _file_id(self._log_path)
        self._is_open = True
        return self._identity

    def _connect(self) -> None:
        if self._identity and _file_id(self._path) is None:
            raise GoneError
        self._path.parent.mkdir(parents=True, exist_ok=True)
        if (kind := _file_system(self._path.parent)) in _NETWORK_FILE_SYSTEMS:
            raise StoreError(f"SQLite can't share a file over {kind}; name one on a disk of this host")
        self._lock = FileLock(self._lock_path)
        self._resources.callback(self._lock.close)
        with self._lock:
            self._reserve.release_if_full()
            # SQLite would create it for others to read. One that exists must not be opened here: closing it would
            # release the locks of other connections in this process.
            with suppress(FileExistsError):
                os.close(os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
            self._file_id = _file_id(self._path)
            self._log_path = f"{self._path.resolve()}-wal"
            self._refuse_foreign_log()
            self._db = sqlite3.connect(
                self._path, timeout=_LOCKED_S, isolation_level=None, cached_statements=_CACHED_STATEMENTS
            )
            self._resources.callback(self._db.close)
            self._is_durable: bool | None = None
            self._may_grow = True
            if self._identity not in ("", _identity_of(self._db)):
                raise GoneError
            self._db.execute("PRAGMA journal_mode = WAL")
            self._db.execute("PRAGMA fullfsync = ON")  # on macOS, fsync leaves data in the drive's cache
            self._db.execute("PRAGMA checkpoint_fullfsync = ON")
            # A statement with many rows journals each page that it changes, by default in a new temporary file.
            self._db.execute("PRAGMA temp_store = MEMORY")
            self._db.execute(f"PRAGMA journal_size_limit = {_MAX_IDLE_LOG_BYTES}")
            _schema_version(self._db)  # creates the log
            with suppress(OSError):  # a full disk must not prevent a start
                self._lock.write(b" ".join(self._inodes()))

    def _inodes(self) -> list[bytes]:
        """Return the inodes of the database, its log and the lock file. A device's number may change with each boot."""
        ids = _file_id(self._path), _file_id(self._log_path), _file_id(self._lock_path)
        return [b"%d" % (file_id[1] if file_id else 0) for file_id in ids]

    def _refuse_foreign_log(self) -> None:
        """Raise StoreError if the database alone was replaced, and its former log remains.

        If the folder was copied or the log was restored too, more than the database has changed.
        """
        noted = self._lock.read().split()
        present = self._inodes()
        is_replaced_alone = noted[1:] == present[1:] and noted[0] != present[0]
        log = Path(self._log_path)
        # SQLite discards the log of an empty file.
        if is_replaced_alone and log.exists() and log.stat().st_size and self._path.stat().st_size:
            raise StoreError(
                f"{self._path.name} was replaced, but {log.name} has commits of the former file, and would damage this"
                f" one. To use the new file, delete {log.name}. If the two do belong together, delete"
                f" {self._lock_path.name} while no process runs"
            )

    def read[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run ``work`` without taking the lock."""
        with _as_store_errors():
            if not self._is_in_place() or _schema_version(self._db) != self._schema_version:
                self.open()
            return work(self._db)

    def write[T](self, work: Callable[[sqlite3.Connection], T], *, durable: bool, needs_space: bool = True) -> T:
        """Run ``work`` in one transaction, flushed to disk if ``durable``."""

        def unless_restored(db: sqlite3.Connection) -> T:
            if _schema_version(db) != self._schema_version:
                raise _SchemaChangedError
            return work(db)

        with _as_store_errors():
            if not self._is_in_place():
                self.open()
            while True:
                try:
                    result = self._write(unless_restored, durable=durable, needs_space=needs_space)
                except _SchemaChangedError:
                    self.open()
                    continue
                if not self._is_in_place():  # the file has the commit if it is moved back
                    raise GoneError("its file was deleted or replaced during a commit", committed=None)
                return result

    def _is_in_place(self) -> bool:
        """Return whether the open database and its write-ahead log are those that a new connection would use."""
        return self._is_open and _file_id(self._path) == self._file_id and _file_id(self._log_path) == self._log_id

    def _write[T](self, work: Callable[[sqlite3.Connection], T], *, durable: bool, needs_space: bool) -> T:
        with self._lock:
            if durable != self._is_durable:
                self._db.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
                self._is_durable = durable
            try:
                return self._transact(work, needs_space=needs_space)
            except sqlite3.OperationalError as error:
                if _FULL not in str(error):
                    raise
            self._free_space()
            return self._transact(work, needs_space=needs_space)

    def _transact[T](self, work: Callable[[sqlite3.Connection], T], *, needs_space: bool) -> T:
        may_grow = self._reserve.permits_growth() or not needs_space
        if may_grow != self._may_grow:  # SQLite raises a limit that is too low to the present size
            self._db.execute(f"PRAGMA max_page_count = {_MAX_PAGES if may_grow else 1}")
            self._may_grow = may_grow
        with self._db:
            self._db.execute("BEGIN IMMEDIATE")
            return work(self._db)

    def _free_space(self) -> None:
        """Empty the log, so that the next transaction reuses it, and delete expired outcomes."""
        self._reserve.release()
        self._db.execute("PRAGMA secure_delete = FAST")  # some builds overwrite deleted pages, through the log
        # A failed write may have bloated the log.
        self._db.execute(f"PRAGMA journal_size_limit = {self._reserve.size_bytes}")
        with suppress(sqlite3.OperationalError):  # the transaction reports it, if it matters
            self._db.execute("PRAGMA wal_checkpoint(PASSIVE)")
            self._db.execute(PURGE_OUTCOMES.format(f"({NOW_MS}) / 1000"), (_PURGED_WHEN_FULL,))

    def close(self) -> None:
        """Release everything."""
        if self._is_open and not self._is_in_place():
            with suppress(sqlite3.Error, OSError), self._lock:
                self._retire_log()
        self._is_open = False
        self._resources.close()

    def _retire_log(self) -> None:
        """Empty the log into its own database, wherever that is now. SQLite would apply it to a file in its place."""
        log_id = _file_id(self._log_path)
        if log_id not in (None, self._log_id):  # another process has done this
            return
        self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        Path(self._log_path).unlink(missing_ok=True)
        Path(self._log_path.removesuffix("wal") + "shm").unlink(missing_ok=True)


class ReadOnlyFile(DatabaseFile):
    """A connection through which SQLite changes nothing, not even by a checkpoint. It takes no lock."""

    def open(self) -> str:
        """Connect, and return the identity of the data."""
        with _as_store_errors():
            self._db = sqlite3.connect(f"{self._path.resolve().as_uri()}?mode=ro", timeout=_LOCKED_S, uri=True)
            self._resources.callback(self._db.close)
            if not (identity := _identity_of(self._db)):
                raise StoreError(NO_STORE)
            self._prepare(self._db)
        return identity

    def read[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run ``work`` on the file that was opened, even if another has replaced it."""
        with _as_store_errors():
            return work(self._db)

    def write(self, *_arguments: object, **_options: object) -> NoReturn:
        """Raise StoreError."""
        raise StoreError("it was opened only for reading", committed=False)


def _file_id(path: Path | str) -> _FileId:
    try:
        status = os.stat(path)  # noqa: PTH116 - four times for each commit
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _schema_version(db: sqlite3.Connection) -> int:
    [(version,)] = db.execute("PRAGMA schema_version")
    return int(version)


def _identity_of(db: sqlite3.Connection) -> str:
    """Return the identity of the data; empty if the file has no store."""
    if not db.execute("SELECT 1 FROM pragma_table_info('data') WHERE name = 'identity'").fetchall():
        return ""
    identities = [str(identity) for (identity,) in db.execute("SELECT identity FROM data ORDER BY rowid")]
    if len(identities) > 1:
        raise SeveralIdentitiesError(identities, "data")
    if not identities:
        raise GoneError
    return identities[0]


def _file_system(folder: Path) -> str:
    """Return the type of the file system, as mount(8) calls it; empty if it isn't known."""
    device = folder.stat().st_dev
    with suppress(OSError):  # only Linux has the file
        mounts = Path("/proc/self/mountinfo").read_text(encoding="ascii", errors="replace")  # paths have any encoding
        for line in mounts.splitlines():
            fields = line.split()
            if sys.platform == "linux" and fields[2] == f"{os.major(device)}:{os.minor(device)}":
                return fields[fields.index("-") + 1]
    return ""


@contextmanager
def _as_store_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        advice = next((advice for part, advice in _ADVICE.items() if part in str(error)), "")
        text = f"{error}; {advice}" if advice else str(error)
        if _FULL in text:
            raise FullError(text) from error
        if isinstance(error, (sqlite3.DataError, sqlite3.IntegrityError)) or "malformed" in text:
            raise RejectedError(text) from error  # it may concern a single row, and the rest of the batch may succeed
        # After an I/O error, such as a failed flush, the commit may still have reached the log.
        raise StoreError(text, committed=None if "I/O error" in text else False) from error
    except OverflowError as error:  # a number or value that is too large for SQLite
        raise RejectedError(str(error)) from error
    except OSError as error:
        raise StoreError(f"{error.strerror or error}: {error.filename}") from error
