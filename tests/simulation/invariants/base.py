"""What an invariant is, and what it sees of a run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from tests.simulation.cascades import Caused
from tests.simulation.forwarders import Forwarder
from tests.simulation.network import Network
from tests.simulation.process import Process
from tests.simulation.quiet import QuietMember
from tests.simulation.store import SharedStore
from zmqagents.protocol.wire.ids import AgentKey


class BrokenInvariantError(AssertionError):
    """An invariant does not hold."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"{invariant}: {text}")
        self.invariant = invariant
        self.text = text


def is_keyed(key: AgentKey) -> bool:
    """Whether the key binds the agent to one home."""
    return not key.startswith("any/")


class Run(Protocol):
    """The observable state of a run. Incarnations follow one another at a place; each is a separate process."""

    @property
    def network(self) -> Network: ...

    @property
    def everybody(self) -> Sequence[Process]:
        """Every incarnation so far, in start order."""

    @property
    def alive(self) -> Sequence[Process]: ...

    @property
    def max_strangers(self) -> int:
        """How many nodes that a forwarder has made up a member may keep state for."""

    @property
    def lives(self) -> Sequence[Process | QuietMember]:
        """Those of everybody, and of quiet members."""

    @property
    def quiet_lives(self) -> Sequence[QuietMember]:
        """Every incarnation of a quiet member so far."""

    @property
    def agents(self) -> Sequence[AgentKey]:
        """Those that are called."""

    @property
    def forwarders(self) -> Mapping[str, Forwarder]:
        """By place; none where everybody can reach everybody."""

    @property
    def apart(self) -> set[str]:
        """Two places that can never connect, or none."""

    @property
    def store(self) -> SharedStore | None:
        """The state store, if any."""

    @property
    def cascades(self) -> Mapping[str, Caused]:
        """The events of cascades, by message id."""

    @property
    def gentle(self) -> bool:
        """Whether the faults are only those under which no call and no event may fail."""

    @property
    def deceptive_from_s(self) -> float:
        """When the first fault began that can make a live process look dead."""

    @property
    def kills_only(self) -> bool:
        """Whether the faults are only those under which no live process may be declared dead."""

    @property
    def kills_or_pauses(self) -> bool:
        """The same, or stopped for a while by SIGSTOP."""


class Invariant:
    """One invariant; ``check`` and ``check_end`` raise BrokenInvariantError."""

    name: str
    cheap = False
    """Whether it is checked at every step."""

    def __init__(self, run: Run) -> None:
        self.run = run

    def check(self) -> None:
        """What holds at every moment."""

    def check_end(self) -> None:
        """What holds when the faults are over and everything has come to rest."""

    def fail(self, text: str) -> BrokenInvariantError:
        """To be raised."""
        return BrokenInvariantError(self.name, text)
