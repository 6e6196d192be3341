"""Decides how much of a stored queue a host reads again when the cluster changes.

If every host read the whole queue at each change, a deploy would cost hosts x hosts x jobs. A host reads all of it only
when it may have become the home of more agents. Otherwise it looks for what others have written without telling it:

=====================================  ==========================================================================
Change                                 What each host reads
=====================================  ==========================================================================
A host begins to stop, or dies         Everything
A stopping host exits                  What can have been written since that read
A submitter has changed homes          The same; see ``jobs/continuity.py``
Hosts join                             What is due since their *arrival*. The new hosts read everything.
Any other member goes                  What is due since its arrival: it held no events but those it published
=====================================  ==========================================================================

These bounds are estimates, since clocks are wrong and writes are late. A wrong one strands nothing, because the
leader's next pass reads the whole queue. Nor does it reorder events: a host that finds a new one reads everything.

*Rejected:* no read after a graceful exit. A process requeues its last events when it can no longer notify anybody.
"""

from __future__ import annotations

from collections.abc import Callable

from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import HostedType, Record
from zmqagents.runtime.cluster.view import ClusterView

EVERYTHING = 0  # as the due time from which to read
ARRIVAL_MARGIN_MS = 5_000  # for the news of a member to spread, and for the error in its estimate of the store's clock
LATE_WRITE_MS = 30_000  # from the creation of a message to its write; several timeouts of the store


class Arrivals:
    """Estimates each member's *arrival*: a time on the store's clock before which it has created no message.

    The estimate is too late if the member's clock is over 5 s ahead, and this process has met it over 5 s after its
    start. The events that it leaves behind can then wait for the next pass over the queue. They keep their order.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._arrivals_ms: dict[NodeId, int] = {}

    def add(self, member: Record) -> None:
        """Note a member that has just been seen for the first time."""
        # Its own clock may be ahead, or it may have run for long before we met. Only both together mislead.
        earliest_ms = min(member.started_ms, self._now_ms())
        self._arrivals_ms[member.node_id] = max(earliest_ms - ARRIVAL_MARGIN_MS, EVERYTHING)

    def of(self, node_id: NodeId) -> int:
        """Return a member's arrival."""
        return self._arrivals_ms.get(node_id, EVERYTHING)

    def pop(self, node_id: NodeId) -> int:
        """Forget a member that has gone, and return its arrival."""
        return self._arrivals_ms.pop(node_id, EVERYTHING)


class Rereads:
    """Chooses the due time from which to read one type's queue again. The caller must start each read at once."""

    def __init__(self, agent_type: str, view: ClusterView, arrivals: Arrivals, now_ms: Callable[[], int]) -> None:
        self._agent_type = agent_type
        self._view = view
        self._arrivals = arrivals
        self._now_ms = now_ms
        self._hosts_digest = view.hosts_digest(agent_type)
        self._hosts: dict[NodeId, HostedType] = {}
        self._stopping: set[NodeId] = set()
        self._read_ms = 0
        """A time such that the reads so far cover all that was written before it."""

    def has_new_hosts(self) -> bool:
        """Return whether the type's hosts have changed since the last ``of_everything`` or ``for_hosts``."""
        return self._view.hosts_digest(self._agent_type) != self._hosts_digest

    def of_everything(self) -> int:
        """Return the start of the queue."""
        self._note_hosts()
        self._read_ms = self._now_ms()
        return EVERYTHING

    def of_recent_writes(self) -> int:
        """Return the earliest due time of the messages that were added since the last read."""
        now_ms = self._now_ms()
        since_ms = min(self._read_ms, now_ms) - LATE_WRITE_MS  # the store's clock may have been set back
        self._read_ms = now_ms
        return max(since_ms, EVERYTHING)

    def for_hosts(self) -> int | None:
        """Return the due time that the latest change of hosts calls for, or None if it has been dealt with."""
        hosts = self._hosts
        stopping = self._stopping
        has_new_hosts = self.has_new_hosts()
        self._note_hosts()
        if not has_new_hosts and stopping == self._stopping:
            return None
        if not self._has_only_grown(hosts) or self._stopping - stopping:
            return self.of_everything()
        times_ms = [self._arrivals.of(host) for host in self._hosts if host not in hosts]
        if stopping != self._stopping:
            times_ms.append(self.of_recent_writes())
        return min(times_ms)

    def _has_only_grown(self, earlier: dict[NodeId, HostedType]) -> bool:
        """Return whether the ``earlier`` hosts all remain, and any new ones do nothing but take agents from them."""
        if self._view.own not in earlier or not earlier.items() <= self._hosts.items():
            return False
        app_versions = {hosted.release for hosted in earlier.values()}
        joined = self._hosts.keys() - earlier.keys()
        # Others schedule the events of a host without a store. A new app version unblocks messages of any age.
        return all(self._view.has_store(host) and self._hosts[host].release in app_versions for host in joined)

    def _note_hosts(self) -> None:
        self._hosts_digest = self._view.hosts_digest(self._agent_type)
        self._hosts = dict(self._view.hosts(self._agent_type))
        self._stopping = self._view.claimants(self._agent_type).keys() - self._hosts.keys()
