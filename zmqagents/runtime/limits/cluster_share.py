"""One host's share of ``per_cluster``, and the slots that it leases to and from other hosts (SPEC.md section 8.2).

Equal shares alone leave slots idle while another host has a queue. A host with a queue therefore asks others for
theirs, and repeats the request for as long as it holds any. Requests and responses carry totals, so they can be lost or
repeated. The owner recalls slots by granting fewer, and uses them again only once the tenant reports them free.

A host never leases its last slot: a message to an idle host starts at once, and no handler waits for its own caller.
"""

from __future__ import annotations

from collections import Counter

from zmqagents.protocol.wire.ids import NodeId

LEASE_S = 3.0  # without renewal, the tenant is presumed dead


class ClusterShare:
    """The accounting for one agent type. ``demand`` is the number of messages that have a slot or wait for one."""

    def __init__(self) -> None:
        self.own = 1
        self.held: Counter[NodeId] = Counter()
        """Slots of other hosts that are granted, or recalled but still in use."""
        self._granted: Counter[NodeId] = Counter()
        self._leased: dict[NodeId, tuple[int, float]] = {}
        """By tenant: how many slots, and until when."""

    @property
    def slots(self) -> int:
        """How many handlers may run here now."""
        return self._retained() + self._granted.total()

    @property
    def has_leases(self) -> bool:
        """Whether there is anything to renew or to expire."""
        return bool(self.held or self._leased)

    def request(self, owner: NodeId, *, demand: int, running: int) -> tuple[int, int]:
        """Give up what is no longer needed. Returns how many of the owner's slots are wanted, and how many held."""
        wanted = max(demand - self.slots + self._granted[owner], 0)
        in_use = min(running - self._retained() - self.held.total(), 0) + self.held[owner]
        self._set(owner, granted=min(self._granted[owner], wanted), held=in_use)
        return wanted, self.held[owner]

    def accept(self, owner: NodeId, granted: int) -> None:
        """The owner's response, or 0 if there was none."""
        self._set(owner, granted=granted, held=self.held[owner])

    def grant(self, tenant: NodeId, wanted: int, held: int, *, demand: int, now_s: float) -> int:
        """Respond to a request: how many slots the tenant may use from now on."""
        self._leased.pop(tenant, None)
        granted = max(min(wanted, self._retained() - max(demand, 1)), 0)
        if count := max(granted, held):
            self._leased[tenant] = count, now_s + LEASE_S
        return granted

    def expire(self, now_s: float) -> None:
        """Take back the slots of silent tenants."""
        self._leased = {tenant: lease for tenant, lease in self._leased.items() if lease[1] > now_s}

    def _retained(self) -> int:
        return max(self.own - sum(count for count, _ in self._leased.values()), 1)

    def _set(self, owner: NodeId, *, granted: int, held: int) -> None:
        self._granted[owner], self.held[owner] = granted, max(granted, held)
        self._granted, self.held = +self._granted, +self.held  # drops the zeros
