"""The worker's side of ``zmqagents dev``: which edits concern the application, and what its successor can preload.

Importing an agent framework takes longer than all the rest of a reload, so the next worker does it before the edit.
Only known frameworks are preloaded: other libraries may read variables, on import, that the application sets first.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from zmqagents.runner.control import Footprint, Inventory, Report, Stamp

_FRAMEWORKS = (
    "agent_framework",
    "anthropic",
    "autogen_",
    "langchain",
    "langgraph",
    "openai",
    "pydantic_ai",
    "zmqagents",
)
_TOOL_DIRECTORIES = {"__pycache__", "node_modules", "site-packages"}
_WRITING = os.O_WRONLY | os.O_RDWR
# They list every folder on Python's path, in search of modules and of installed packages.
_IMPORTERS = ("importlib.", "_frozen_importlib_external.", "importlib_metadata.", "pkg_resources.")
_SQLITE_SUFFIXES = ("", "-journal", "-shm", "-wal")  # it creates these files without an audit event

ENV_FILE = ".env"


def stamp_of(path: str) -> Stamp:
    """Return a file's modification time and size, or None if they can't be read."""
    try:
        status = Path(path).stat()
    except OSError, ValueError:
        return None
    return status.st_mtime_ns, status.st_size


def is_tool_directory(directory: Path) -> bool:
    """Return whether a folder is hidden, a cache or a virtual environment, and so has none of the project's sources."""
    if directory.name.startswith(".") or directory.name in _TOOL_DIRECTORIES:
        return True
    return any(stamp_of(str(directory / marker)) for marker in ("pyvenv.cfg", "conda-meta"))


def is_source(name: str) -> bool:
    """Return whether a file of this name matters even if the application hasn't opened it."""
    return name == ENV_FILE or (name.endswith(".py") and not name.startswith("."))  # editors have hidden lock files


def preload(modules: Iterable[str]) -> None:
    """Import what can be imported. If the application needs a module that fails, its own import reports the error."""
    for name in ("zmqagents.runner.worker", "zmqagents.conversations", *modules):
        with suppress(Exception):
            import_module(name)
    gc.freeze()  # spares the collections during the start
    atexit.register(gc.freeze)  # those at the exit take longer than all the rest of the stop


class FootprintRecorder:
    """Reports the application's use of the files in ``directory``, from now until the process ends."""

    def __init__(self, directory: Path, send: Callable[[Report], None]) -> None:
        self._directory = directory
        self._send = send
        self._is_starting = True
        self._read: set[str] = set()
        self._listed: set[str] = set()
        self._written: set[str] = set()
        self._imported: set[str] = set()
        """The application's code. A change of it is an edit, even if the application has made it."""
        self._folders: dict[str, bool] = {}
        """Whether each folder belongs to the project."""
        sys.addaudithook(self._audit)

    def finish(self, inventory: Inventory | None) -> None:
        """Report the end of the start; without an inventory if it has failed."""
        self._is_starting = False
        modules = []
        for name, module in sys.modules.copy().items():
            file = getattr(module, "__dict__", {}).get("__file__")  # a lazy module would import on `getattr`
            if not isinstance(file, str):
                continue
            if self._is_in_project(file):  # even `openai_tools.py`
                self._imported.add(file)
            elif name.startswith(_FRAMEWORKS):
                modules.append(name)
        self._report(Footprint(inventory, modules))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            path, _, flags = arguments
            if flags & _WRITING:
                self._note(self._note_write, path)
            elif self._is_starting:
                self._note(self._note_read, path)
        elif event in {"os.rename", "os.link", "os.symlink"}:
            self._note(self._note_write, arguments[1])
        elif event == "os.mkdir":
            self._note(self._note_write, arguments[0])
        elif event == "sqlite3.connect":
            self._note(self._note_database, arguments[0])
        elif event in {"os.listdir", "os.scandir"} and self._is_starting:
            caller = sys._getframe(1).f_globals.get("__name__")  # noqa: SLF001, TID251 - it is documented
            if not f"{caller}.".startswith(_IMPORTERS):
                self._note(self._note_listing, os.curdir if arguments[0] is None else arguments[0])

    def _note(self, note: Callable[[str], None], path: Any) -> None:
        # Neither a descriptor nor a working directory that is gone may fail the application's call.
        with suppress(TypeError, OSError):
            absolute = os.path.abspath(os.fsdecode(path))  # noqa: PTH100 - links stay as they are
            if absolute.isprintable():  # an undecodable name has no JSON
                note(absolute)

    def _note_read(self, path: str) -> None:
        is_known = path.endswith(".py") or path in self._read or path in self._written
        if not is_known and self._is_in_project(path) and not Path(path).is_dir():
            self._read.add(path)
            self._report(Footprint(read={path: stamp_of(path)}))

    def _note_listing(self, folder: str) -> None:
        if folder not in self._listed and self._is_project_folder(folder):
            self._listed.add(folder)
            self._report(Footprint(listed={folder}))

    def _note_write(self, path: str) -> None:
        folder, name = os.path.split(path)
        may_be_input = is_source(name) or self._is_starting or path in self._read or folder in self._listed
        if may_be_input and path not in self._written and path not in self._imported and self._is_in_project(path):
            self._written.add(path)
            self._report(Footprint(written={path}))

    def _note_database(self, path: str) -> None:
        for suffix in _SQLITE_SUFFIXES:
            self._note_write(path + suffix)

    def _is_in_project(self, file: str) -> bool:
        return self._is_project_folder(os.path.dirname(file))  # noqa: PTH120 - pathlib is too slow for all modules

    def _is_project_folder(self, folder: str) -> bool:
        if folder not in self._folders:
            path = Path(folder)
            below = [ancestor for ancestor in (path, *path.parents) if self._directory in ancestor.parents]
            self._folders[folder] = path.is_relative_to(self._directory) and not any(map(is_tool_directory, below))
        return self._folders[folder]

    def _report(self, footprint: Footprint) -> None:
        self._send(Report(footprint=footprint))
