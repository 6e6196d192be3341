"""Finds the edits that need a reload.

Those are edits of the project's Python and ``.env`` files, edits of the other files that the application has read while
starting, such as a prompt, and new files in the folders that it has listed then. Files that it writes itself don't
count: a tool that saves a script would be cut off by the reload, and run again.

``watchfiles`` only says when to look. A request looks too, because it may arrive before the event of an earlier edit.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import aclosing, suppress
from datetime import UTC, datetime
from importlib.util import cache_from_source
from pathlib import Path
from typing import NamedTuple

from watchfiles import awatch

from zmqagents._platform.threads import in_own_pool
from zmqagents.runner.control import Footprint, Stamp
from zmqagents.runner.footprint import is_source, is_tool_directory, stamp_of

QUIET_MS = 30  # an editor saves in several steps
MAX_DELAY_MS = 300  # if files keep changing
FIRST_LOOK_MS = 1_000
POLL_S = 0.5  # while it can't watch


class _Scan(NamedTuple):
    names: dict[str, set[str]]
    """What each folder contains, without hidden files and editors' backups."""
    stamps: dict[str, Stamp]
    """The stamps of the files that matter whether or not the application opens them."""


class Sources:
    """Calls ``edited`` with the files that have changed. ``footprint`` returns that of the present worker."""

    def __init__(
        self,
        directory: Path,
        footprint: Callable[[], Footprint],
        edited: Callable[[list[Path]], None],
        env_file: str | None = None,
    ) -> None:
        self._directory = directory
        self._footprint = footprint
        self._edited = edited
        self._env_file = env_file
        self._names, self._stamps = self._scan()
        self._uncompiled: set[str] = set()
        self._looking = asyncio.Lock()

    @property
    def last_edit(self) -> datetime:
        """When the newest file was saved, which may have been before this process started."""
        footprint = self._footprint()
        stamps = {**self._stamps, **footprint.read}
        times_ns = [stamp[0] for path, stamp in stamps.items() if stamp and path not in footprint.written]
        now = datetime.now(UTC)
        times = (datetime.fromtimestamp(time_ns / 1e9, UTC) for time_ns in times_ns)
        # A file from a machine whose clock is ahead would make every response look outdated.
        return max((time for time in times if time <= now), default=datetime.fromtimestamp(0, UTC))

    async def watch(self) -> None:
        """Watch for edits until cancelled.

        Each folder is watched singly, so that a virtual environment costs no watches.
        """
        while True:
            try:
                await self._watch(set(self._names))
            except OSError:  # a folder was deleted after the scan, or the system has no watches left
                await asyncio.sleep(POLL_S)
            await self.look()

    async def _watch(self, directories: set[str]) -> None:
        """Watch these folders until the project's set of folders changes."""
        events = awatch(
            *directories,
            watch_filter=None,
            recursive=False,
            step=QUIET_MS,
            debounce=MAX_DELAY_MS,
            rust_timeout=FIRST_LOOK_MS,
            yield_on_timeout=True,
            ignore_permission_denied=True,
        )
        is_first = True  # an edit may have come between the scan and the start of the watch
        async with aclosing(events):
            async for changes in events:
                if changes or is_first:
                    await self.look()
                is_first = False
                if self._names.keys() != directories:
                    return

    async def look(self) -> None:
        """Report the edits since the last look, if there are any."""
        async with self._looking:
            names, stamps = await in_own_pool(self._scan)
            changed = {path for path in {*stamps, *self._stamps} if stamps.get(path) != self._stamps.get(path)}
            self._stamps = stamps
            self._uncompiled |= changed
            footprint = self._footprint()
            for folder in footprint.listed & names.keys():
                changed |= {str(Path(folder, name)) for name in names[folder] - self._names.get(folder, set())}
            self._names = names
            for path, known in footprint.read.items():
                if (stamp := stamp_of(path)) != known:
                    footprint.read[path] = stamp
                    changed.add(path)
            if edited := sorted(changed - footprint.written):
                self._edited([self._shortened(Path(path)) for path in edited])

    def _shortened(self, path: Path) -> Path:
        return path.relative_to(self._directory) if path.is_relative_to(self._directory) else path

    def discard_bytecode(self) -> None:
        """Delete the cached bytecode of edited files.

        Python reuses it if the new source has the same size, and was saved within the same second.
        """
        while self._uncompiled:
            with suppress(OSError):
                Path(cache_from_source(self._uncompiled.pop())).unlink()

    def _scan(self) -> _Scan:
        scan = _Scan({}, {})
        for parent, children, files in os.walk(self._directory):
            children[:] = [name for name in children if not is_tool_directory(Path(parent, name))]
            scan.names[parent] = {name for name in (*children, *files) if not _is_scratch_file(name)}
            for name in filter(is_source, files):
                path = str(Path(parent, name))
                scan.stamps[path] = stamp_of(path)
        if self._env_file is not None:
            scan.stamps[self._env_file] = stamp_of(self._env_file)
            folder = Path(self._env_file).parent
            if folder.is_dir():  # it may be hidden, or outside the project, and must be watched all the same
                scan.names.setdefault(str(folder), set())
        return scan


def _is_scratch_file(name: str) -> bool:
    return name.startswith((".", "#")) or name.endswith("~")
