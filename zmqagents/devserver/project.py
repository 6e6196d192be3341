"""A project's own store and cluster, which nothing in the environment can redirect."""

from __future__ import annotations

import os
import secrets
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from zmqagents.config import VARIABLES, Settings
from zmqagents.conversations.messages import DIALOGUE_VARIABLE
from zmqagents.errors import ZmqAgentsError
from zmqagents.state.urls import url_of

APPROVER = "developer"  # the name under which the page decides requests
DATA_DIRECTORY = ".zmqagents"
DRAIN_S = 0.2  # a job that is cut off continues on the next worker
EXIT_DRAIN_S = 60.0  # after a tool's sys.exit(), as under `zmqagents run`; an edit still ends the worker quickly

_HARMLESS = {VARIABLES["traces"]}
_OVERRIDDEN = {*VARIABLES.values(), "ZMQAGENTS_CLUSTER_KEY_FILE"} - _HARMLESS


@dataclass(frozen=True)
class Project:
    """The folder in which ``zmqagents dev`` runs."""

    directory: Path
    cluster: str
    store: Path

    def settings(self) -> Settings:
        """Return a value for every setting that has an environment variable.

        The application may load a ``.env`` file that is meant for production.
        """
        return {
            "cluster": self.cluster,
            "state": url_of(self.store),
            "instance_id": "worker",
            "discovery": "none",
            "seeds": (),
            "broker_url": "",
            "listen": "loopback",
            "interfaces": "loopback",
            "advertise": (),
            "port": 0,
            "gossip_port": 0,
            "cluster_key": None,
            "other_cluster_key": None,
            "insecure_lan": False,
            "metrics": None,
            "weight": 100,
            "drain_timeout_s": DRAIN_S,
        }

    def export(self, seed: str) -> None:
        """Make a runtime or a command that the application starts itself join this cluster, and report dialogues."""
        for name, value in (("cluster", self.cluster), ("state", url_of(self.store)), ("discovery", "none")):
            os.environ[VARIABLES[name]] = value
        os.environ[VARIABLES["seeds"]] = seed
        os.environ[DIALOGUE_VARIABLE] = "1"


def clear_environment() -> list[str]:
    """Remove the variables that configure a runtime, and return the names of those that were set."""
    return [name for name in sorted(_OVERRIDDEN) if os.environ.pop(name, "")]


@contextmanager
def open_project(directory: Path) -> Iterator[Project]:
    """Create and lock a project's data folder, and yield the project.

    Raises ZmqAgentsError if the folder isn't writable, or another ``zmqagents dev`` runs in it.
    """
    data = directory / DATA_DIRECTORY
    with ExitStack() as stack:
        try:
            data.mkdir(mode=0o700, exist_ok=True)
            (data / ".gitignore").write_text("*\n", encoding="utf-8")
            # Like `FileLock`, this lock ends with its process on every platform, but it doesn't wait.
            lock = stack.enter_context(closing(sqlite3.connect(data / "lock", timeout=0, isolation_level=None)))
            lock.execute("BEGIN EXCLUSIVE")
            cluster = _cluster_name(data / "cluster")
        except (OSError, sqlite3.Error) as error:
            if "locked" in str(error):
                raise ZmqAgentsError(f"another `zmqagents dev` is running in {directory}: stop it first") from None
            raise ZmqAgentsError(f"can't create the store in {data}: {error}") from None
        yield Project(directory, cluster, data / "dev.db")


def _cluster_name(file: Path) -> str:
    """Return the project's cluster name, creating it if necessary.

    It is random, since another project's worker may reuse a port, and persisted, since the store records it.
    """
    name = file.read_text(encoding="utf-8").strip() if file.exists() else ""
    if not name:
        name = f"dev-{secrets.token_hex(4)}"
        file.write_text(f"{name}\n", encoding="utf-8")
    return name
