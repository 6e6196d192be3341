"""What the test needs of Compose and of Kubernetes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tools.chaos_program.day.terms import GRAPH, PYDANTIC

READY_S = 300
SERVED_TOO = [f"--conversation={name}" for name in (PYDANTIC, GRAPH)]
LOAD = "python", "-m", "tools.deploy_test_program.inside.load"


@dataclass(frozen=True)
class Build:
    """What one run deploys."""

    name: str
    """Of its Compose project and its namespace."""
    folder: Path
    """A copy of examples/deploy, without the caller's .env."""
    image: str
    forwarder_image: str | None
    """None unless the overlay with forwarders and Redis is tested."""


class Event(NamedTuple):
    """Something that happens to the deployment. ``happen`` returns once that has recovered."""

    name: str
    happen: Callable[[], object]


class Site(ABC):
    """One deployment. Its methods raise DeployError."""

    title: str

    def __init__(self) -> None:
        self.killed_for_memory: set[str] = set()
        """The containers of which the engine has said so."""

    @abstractmethod
    def start(self) -> None:
        """Deploy, and return once everything is ready."""

    @abstractmethod
    def remove(self) -> None:
        """Remove all that ``start`` has made, even if that was interrupted."""

    @abstractmethod
    def load_command(self) -> list[str]:
        """Return the command that runs the load, connected to its standard input."""

    @abstractmethod
    def planned(self) -> list[Event]:
        """Return the changes that must fail no request. They can be repeated."""

    @abstractmethod
    def unplanned(self, announce: Callable[..., object]) -> list[Event]:
        """Return the outages, which must lose no work. ``announce`` tells the load of one."""

    @abstractmethod
    def containers(self) -> dict[str, str]:
        """Return the role of each running container of the example, by its host name."""

    @abstractmethod
    def execute(self, container: str, *command: str) -> str:
        """Return the output of a command in a container."""

    @abstractmethod
    def logs(self) -> str:
        """Return the state of the containers, and their logs."""
