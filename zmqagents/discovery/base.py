"""The interface of discovery: how a node learns which peers may exist.

A discovery advertises this node (:class:`Advertisement`) and reports others (:class:`DiscoveredPeer`). A report is only
a hint: it is not authenticated, the peer may be gone, and may be reported twice. The node connects to it to find out.
Whether peers are alive is the failure detector's business, so nothing here reports a loss.

``tests/contract/test_discovery.py`` tests what every discovery promises; ``tests/twins/discovery.py`` works in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from zmqagents._tasks import gather_all


@dataclass(frozen=True, slots=True)
class Advertisement:
    """What this node advertises."""

    cluster: str
    node_id: bytes
    """The node's id, 16 bytes that are new with each start."""
    instance_id: str
    """A label for people; it need not be unique."""
    endpoints: tuple[str, ...]
    """``tcp://host:port`` of the data sockets; if empty, the node discovers others without advertising."""
    folder_ids: tuple[str, ...] = ()
    """The ids of the unnamed cluster's folder. Nodes that advertise only other ones are not reported."""


@dataclass(frozen=True, slots=True)
class DiscoveredPeer:
    """A peer that may exist."""

    endpoints: tuple[str, ...]
    """``tcp://host:port`` of one peer, in any order."""
    node_id: bytes | None
    """The peer's id; None if only its address is known, as for a seed."""
    source: str
    """The discovery that found it, such as "mdns" or "seed"."""


Found = Callable[[DiscoveredPeer], None]


class Finder(Protocol):
    """One way of finding peers. It is started and stopped once."""

    async def start(self, own: Advertisement, found: Found) -> None:
        """Advertise and browse. ``found`` is called in the event loop, and again whenever an address changes.

        It is not called for this node or for other clusters. Raises ConfigError for a setting that can't work
        on this host. If this raises or is cancelled, everything it opened is closed.
        """

    async def settled(self) -> None:
        """Wait for the end of the first round, by when the peers that were there have been reported."""

    def clues(self) -> list[str]:
        """Return phrases that may explain a missing peer."""

    async def stop(self) -> None:
        """Withdraw the advertisement and release everything. Idempotent; allowed before ``start``."""


class Discovery(Finder, Protocol):
    """A finder that can also be closed without an event loop."""

    def close_now(self) -> None:
        """Stop without awaiting, because the event loop and its tasks have ended or are about to."""


class CombinedDiscovery:
    """Several discoveries as one."""

    def __init__(self, parts: Sequence[Discovery]) -> None:
        self._parts = tuple(parts)

    async def start(self, own: Advertisement, found: Found) -> None:
        """Start all discoveries. If one raises, all are stopped, and the first error is raised."""
        try:
            await gather_all([part.start(own, found) for part in self._parts])
        except BaseException:
            await self.stop()
            raise

    async def settled(self) -> None:
        """Wait until all discoveries have settled."""
        await gather_all([part.settled() for part in self._parts])

    def clues(self) -> list[str]:
        """Return the clues of all discoveries."""
        return [clue for part in self._parts for clue in part.clues()]

    async def stop(self) -> None:
        """Stop all discoveries, even if one raises."""
        await gather_all([part.stop() for part in self._parts])

    def close_now(self) -> None:
        """Close all discoveries without awaiting."""
        for part in self._parts:
            part.close_now()
