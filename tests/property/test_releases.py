"""Hosts of up to four releases come and go while messages of all classes arrive in a seeded order.

Every message is handled once, each publisher's events in order, by one activation that never loses its state. While the
hosts stay the same, an agent that has run never migrates to an older release.
"""

from __future__ import annotations

import random
from itertools import pairwise

import pytest

from tests.support.effort import soak
from tests.unit.protocol.agents.wiring import Wiring, active_at
from zmqagents.protocol.wire.records import AppVersion, Phase

RELEASES = [AppVersion(frozenset(classes)) for classes in ("ab", "abc", "acd", "ae")]
KEYS = [f"worker/{number}" for number in range(4)]


class Deploy:
    def __init__(self, seed, policy):
        self.random, self.wiring, self.policy = random.Random(seed), Wiring(), policy
        self.senders = [self.wiring.join(0), self.wiring.join(1)]
        self.hosts, self.calls, self.sent = [], [], []
        for _ in range(3):
            self.join()
        self.wiring.settle()

    def join(self):
        others = list(self.wiring.sites.values())
        site = self.wiring.add(
            len(others), ["worker"], phase=Phase.JOINING, policy=self.policy, release=self.random.choice(RELEASES)
        )
        for other in others:
            self.wiring.connect(site, other)
        self.wiring.settle(until=lambda: site.node.membership.live_count > len(others))
        site.slow.update(self.random.sample(KEYS, 2))
        site.become(Phase.ACTIVE)
        self.hosts.append(site)

    def leave(self):
        if len(self.hosts) > 2:
            self.hosts.pop(self.random.randrange(len(self.hosts))).become(Phase.LEAVING)

    def send(self):
        sender, key = self.random.choice([*self.senders, *self.hosts]), self.random.choice(KEYS)
        type_name, is_call = self.random.choice("aabcde"), self.random.random() < 0.4
        text = f"{'call' if is_call else sender.name} {len(self.sent)}"
        self.sent.append((key, text))
        if is_call:
            self.calls.append(sender.call(key, text, type_name=type_name))
        else:
            sender.publish(text, key, type_name=type_name)

    def deliver(self):
        wiring = self.wiring
        ready = [(wiring.deliver, wire) for wire in wiring.ready(wiring.wires)]
        ready += [(wiring.deliver_news, wire) for wire in wiring.ready(wiring.news)]
        if ready:
            deliver, wire = self.random.choice(ready)
            deliver(wire)

    def finish(self):
        for site in self.wiring.sites.values():
            if site.running and self.random.random() < 0.5:
                site.finish(self.random.choice(site.running).key)
                site.look_again()

    def run(self, *changes):
        steps = [*changes, *[self.send] * 8, *[self.finish] * 6, *[self.deliver] * 60]
        for _ in range(600):
            self.random.choice(steps)()
            assert all(len(active_at(self.wiring, key)) <= 1 for key in KEYS)
        for site in self.wiring.sites.values():
            site.slow.clear()
            while site.running:
                site.finish(site.running[0].key)
        self.wiring.pass_time(5)

    def check(self):
        assert all(len(call.outcomes) == 1 and call.outcomes[0].endswith(call.text) for call in self.calls)
        for key in {key for key, _ in self.sent}:
            [seen] = [site.seen(key) for site in self.hosts if key in site.agents]
            sent = [text for to, text in self.sent if to == key]
            assert sorted(seen) == sorted(sent)
            for publisher in {text.split()[0] for text in sent} - {"call"}:
                assert [one for one in seen if one.split()[0] == publisher] == [
                    one for one in sent if one.split()[0] == publisher
                ]


@pytest.mark.parametrize("policy", ["by_key", "rebalance"])
@pytest.mark.parametrize("seed", [*range(5), *soak(*range(5, 100))])
def test_nothing_is_lost_or_reordered_while_hosts_of_different_releases_come_and_go(seed, policy):
    deploy = Deploy(seed, policy)
    deploy.run(*[lambda: deploy.random.random() < 0.4 and deploy.random.choice([deploy.join, deploy.leave])()])
    deploy.check()


@pytest.mark.parametrize("seed", [*range(5), *soak(*range(5, 100))])
def test_agent_migrates_only_to_newer_releases(seed):
    deploy = Deploy(seed, "by_key")
    deploy.run()
    deploy.check()
    directory, sites = deploy.hosts[0].node.directory, {site.name: site.node_id for site in deploy.hosts}
    for key in KEYS:
        hosts = [sites[name] for name, handled, _ in deploy.wiring.log if handled == key]
        assert all(one == later or directory.is_older("worker", one, than=later) for one, later in pairwise(hosts))
