"""Follows a symbolic link such as ``current`` to the app version that it points to now.

The kernel resolves the working directory when a process starts, so a relative path would name the first app version for
ever. The path with its links comes from ``--app-dir``, the shell's ``PWD``, or else a link named ``current``.

Relative paths follow a switched link, except that of an SQLite store in ``ZMQAGENTS_STATE``.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

from zmqagents.config import VARIABLES
from zmqagents.errors import ConfigError
from zmqagents.folder import Folder, is_same, working_directory
from zmqagents.state import urls


class AppPaths:
    """The runner's working directory, application directory and interpreter, with their links unresolved."""

    def __init__(self, app_dir: Path) -> None:
        resolved = Path.cwd()
        self._directory = app_dir if app_dir.is_absolute() and is_same(app_dir, resolved) else working_directory()
        self.app_dir = self._directory / app_dir
        # A service may run in /, or in its user's home, beside other projects.
        self._project = app_dir if app_dir.is_absolute() else self._directory
        self._links = Folder.at(self._project).paths[1:]
        self._python = Path(sys.executable)
        if self._directory != resolved:
            _pin_state_file()
            if self._python.is_relative_to(resolved):  # each app version has its own virtual environment
                self._python = self._directory / self._python.relative_to(resolved)

    @property
    def python(self) -> str:
        """The interpreter for a new worker."""
        return str(self._python) if self._python.exists() else sys.executable

    @property
    def folder(self) -> Folder:
        """The folder of a new worker: an absolute ``--app-dir``, or else the working directory."""
        return Folder(tuple(dict.fromkeys((*Folder.at(self._project).paths, *self._links))))

    def enter(self) -> None:
        """Change to the present app version, which new workers inherit. Raises ConfigError if the link is broken."""
        if is_same(self._directory, Path()):
            return
        try:
            os.chdir(self._directory)
        except OSError as error:
            raise ConfigError(f"can't enter {self._directory}: {error.strerror}") from None


def _pin_state_file() -> None:
    """Make a relative SQLite path absolute: old and new workers must share one store."""
    variable = VARIABLES["state"]
    with suppress(ValueError):  # the workers report an invalid URL
        if (file := urls.file_of(os.environ.get(variable, ""))) is not None and file.is_relative_to(Path.cwd()):
            _, mark, options = urls.normalize(os.environ[variable]).partition("?")
            os.environ[variable] = f"{urls.url_of(file)}{mark}{options}"
