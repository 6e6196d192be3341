"""Hosts that lease slots to each other never exceed the limit, however requests are delayed or responses lost."""

import random

import pytest

from zmqagents.runtime.limits.pool import LEASE_S, ClusterShare


class Host:
    def __init__(self, own):
        self.share = ClusterShare()
        self.share.own = own
        self.demand = self.running = 0

    def exchanges(self, owner, rng):
        while True:
            wanted, held = self.share.request(owner, demand=self.demand, running=self.running)
            yield
            granted = owner.share.grant(self, wanted, held, demand=owner.demand, now_s=0)
            yield
            self.share.accept(owner, granted if rng.random() < 0.9 else 0)
            yield


@pytest.mark.parametrize("seed", range(10))
def test_limit_holds_and_every_slot_comes_back(seed):
    rng = random.Random(seed)
    hosts = [Host(own) for own in (4, 3, 3)]
    links = [host.exchanges(owner, rng) for host in hosts for owner in hosts if owner is not host]
    most = 0
    for _ in range(3_000):
        host, chance = rng.choice(hosts), rng.random()
        if chance < 0.02:
            host.demand += rng.randint(1, 10)
        elif chance < 0.2 and host.running:
            host.demand, host.running = host.demand - 1, host.running - 1
        else:
            next(rng.choice(links))
        for one in hosts:
            one.running = max(one.running, min(one.demand, one.share.slots))
        assert sum(max(one.running, one.share.slots) for one in hosts) <= 10
        most = max(most, host.running)
    assert most > 4
    for host in hosts:
        host.demand = host.running = 0
    for link in links * 6:
        next(link)
    assert [(host.share.slots, host.share.has_leases) for host in hosts] == [(4, False), (3, False), (3, False)]


def test_lease_of_a_silent_tenant_expires():
    share = Host(4).share
    assert share.grant(b"tenant", 9, 0, demand=0, now_s=0) == 3
    share.expire(LEASE_S / 2)
    assert share.slots == 1
    share.expire(LEASE_S)
    assert share.slots == 4
