"""Identifies the folder to which the unnamed cluster belongs (SPEC.md section 6.6).

A folder has several paths, and two processes are in one folder if they have a path in common. The real path unites all
that run in one directory, however they have spelled it. A path through a link, such as ``/srv/app/current``, unites a
release with its successor.

*Rejected:* putting the folder into the cluster's name, on which a seed or a forwarder would disagree. And searching for
links of any name, since a link that no process has used would then unite two projects.
"""

from __future__ import annotations

import hashlib
import os
import secrets
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from zmqagents.config import RuntimeConfig, default_file

UNNAMED = "default"
_LINK_NAME = "current"  # as Capistrano, Deployer and Ansistrano call it


@dataclass(frozen=True, slots=True)
class Folder:
    """A project's folder."""

    paths: tuple[str, ...]
    """The real path, and then those through links."""

    @classmethod
    def at(cls, directory: Path) -> Folder:
        """Return the folder that an absolute path leads to now."""
        real = Path(os.path.realpath(directory))
        return cls(tuple(dict.fromkeys(map(str, (real, directory, *_through_current(real))))))

    @property
    def ids(self) -> tuple[str, ...]:
        """The hash of each path."""
        return tuple(hashlib.sha256(os.fsencode(path)).hexdigest()[:16] for path in self.paths)

    @property
    def advice(self) -> str:
        """What to tell a user who misses a process."""
        advice = (
            f"This cluster is unnamed, so it finds only processes that were started in {self.paths[0]}. To join those"
            " of other folders, set the same ZMQAGENTS_CLUSTER=NAME in all of them."
        )
        with suppress(OSError, RuntimeError):  # there is no home
            if (file := default_file(UNNAMED)).exists():
                advice += f" If they have stored data, first stop them and rename {file} to NAME.db."
        return advice


_assigned: Folder | None = None


def assign(folder: Folder) -> None:
    """Use this folder in place of the working directory. A worker's link may move while it imports its application."""
    global _assigned  # noqa: PLW0603 - like the working directory, it belongs to the process
    _assigned = folder


def folder_of(config: RuntimeConfig) -> Folder | None:
    """Return the folder to which a cluster belongs; None if it has a name, a cluster key or ``insecure_lan``."""
    if config.cluster != UNNAMED or not config.uses_user_key:
        return None
    try:
        return _assigned or Folder.at(working_directory())
    except OSError:
        return Folder((f"a deleted folder ({secrets.token_hex(4)})",))


def folder_advice(config: RuntimeConfig) -> str:
    """Return ``Folder.advice`` for a command; empty unless mDNS is limited to a folder."""
    folder = folder_of(config) if config.discovery == "mdns" else None
    return "" if folder is None else folder.advice


def working_directory() -> Path:
    """Return the working directory with its links unresolved, if that is known. Raises OSError if it was deleted."""
    directory = Path.cwd()  # only Windows keeps its links
    spelled = Path(os.environ.get("PWD", ""))  # a shell sets it, but chdir() and subprocess leave it stale
    if spelled.is_absolute() and is_same(spelled, directory):
        return spelled
    return next(_through_current(directory), directory)


def is_same(path: Path, other: Path) -> bool:
    """Return whether both paths exist, and lead to the same place."""
    with suppress(OSError):
        return path.samefile(other)
    return False


def _through_current(real: Path) -> Iterator[Path]:
    """Yield the path through the nearest link ``current``, if any. systemd's ``WorkingDirectory`` sets no ``PWD``."""
    for ancestor in real.parents:
        link = ancestor / _LINK_NAME
        target = Path(os.path.realpath(link))
        if target != link and ancestor in target.parents and real.is_relative_to(target):
            yield link / real.relative_to(target)
            return
