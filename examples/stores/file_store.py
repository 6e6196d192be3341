"""A custom store for state and reminders. Pass it as ``state=FileStore``.

It is not fit for production: it rewrites a file on every change, and never flushes it to disk.
"""

import fcntl
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from msgspec import msgpack

from zmqagents.state.store import Change, Row, Store, next_version


class FileStore(Store):
    """Keeps everything in one file, which the processes of a machine lock in turn."""

    def __init__(self, path: str | Path = "agents.msgpack") -> None:
        self._path = Path(path)

    @contextmanager
    def _data(self) -> Iterator[dict[str, Any]]:
        with Path(f"{self._path}.lock").open("wb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # until it is closed
            empty = {"id": secrets.token_hex(8), "rows": {}, "outcomes": {}}
            data = msgpack.decode(self._path.read_bytes()) if self._path.exists() else empty
            yield data
            new = self._path.with_suffix(".new")
            new.write_bytes(msgpack.encode(data))
            new.replace(self._path)

    async def open(self) -> str:
        with self._data() as data:
            return str(data["id"])

    async def claim(self, keys: Sequence[str]) -> list[Row]:
        with self._data() as data:
            for key in keys:
                version, value = data["rows"].get(key, (0, None))
                data["rows"][key] = next_version(version), value
            return [Row(key, *data["rows"][key]) for key in keys]

    async def commit(self, changes: Sequence[Change]) -> list[bool]:
        with self._data() as data:
            return [self._write(data, change) for change in changes]

    def _write(self, data: dict[str, Any], change: Change) -> bool:
        key, version, value, outcomes = change
        if data["rows"].get(key, (0,))[0] != version:
            return False
        if value:
            data["rows"][key] = version, value
        elif value is not None:
            del data["rows"][key]
        data["outcomes"].setdefault(key, {}).update(outcomes)
        return True

    async def outcomes(self, asked: Sequence[tuple[str, str]]) -> list[bytes | None]:
        with self._data() as data:
            return [data["outcomes"].get(key, {}).get(message_id) for key, message_id in asked]

    async def rows(self, prefix: str, after: str, limit: int) -> list[Row]:
        with self._data() as data:
            keys = sorted(key for key in data["rows"] if key > after and key.startswith(prefix))
            return [Row(key, *data["rows"][key]) for key in keys[:limit]]

    async def forget(self, keys: Sequence[str]) -> None:
        with self._data() as data:
            for key in keys:
                data["rows"].pop(key, None)
                data["outcomes"].pop(key, None)

    async def close(self) -> None:
        pass
