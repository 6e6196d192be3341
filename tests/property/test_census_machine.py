"""No agent is ever active twice while hosts come, go, crash and change, one at a time (SPEC.md section 8.6)."""

import random
from itertools import count

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from tests.property.machines import Machine, assert_seen, walk
from tests.unit.protocol.agents.wiring import Wiring, active_at
from zmqagents.protocol.agents import census
from zmqagents.protocol.wire.records import AppVersion, Phase

RELEASE = AppVersion(frozenset({"Text"}), 1, saves_state=True)

anyone = st.integers(0, 4)


class Hosts(Machine):
    """Each change is followed by calls, which race with the news of it and with the claims that it causes."""

    @initialize(seed=st.integers(0, 999), policy=st.sampled_from(["by_key", "by_key", "rebalance"]))
    def begin(self, seed, policy):
        self.random = random.Random(seed)
        self.policy = policy
        self.wiring = Wiring()
        self.names = iter(self.random.sample(range(1, 200), 100))
        self.numbers = count()
        self.keys = []
        for _ in range(3):
            self.joins(is_movable=False)

    @property
    def hosts(self):
        return list(self.wiring.sites.values())

    def host(self, number):
        return self.hosts[number % len(self.hosts)]

    @precondition(lambda self: len(self.hosts) < 5)
    @rule(is_movable=st.sampled_from([False, False, True]))
    def joins(self, is_movable):
        host = self.wiring.join(next(self.names), ["worker"], phase=Phase.JOINING, policy=self.policy, release=RELEASE)
        host.announce(keeps_agents=not is_movable)
        host.become(Phase.ACTIVE)
        self.race(host)
        if is_movable:
            self.gives_its_agents_away(host)

    def gives_its_agents_away(self, giver):
        for key in giver.node.agents.active():
            if giver.node.directory.home(key) == giver.node_id:
                giver.node.agents.vacate(key, self.random.choice(self.hosts).node_id)
                self.seen["gift"] += 1
        self.wiring.settle()

    @precondition(lambda self: len(self.hosts) > 2)
    @rule(who=anyone)
    def leaves(self, who):
        host = self.host(who)
        host.become(Phase.LEAVING)
        self.race()
        assert host.node.agents.is_empty
        host.node.leave()
        self.wiring.settle()
        self.wiring.kill(host)

    @precondition(lambda self: len(self.hosts) > 2)
    @rule(who=anyone)
    def crashes(self, who):
        dead = self.host(who)
        self.wiring.kill(dead)
        for host in self.hosts:
            self.wiring.bury(host, dead)
        self.seen["crash"] += 1
        self.race(*self.hosts)

    @rule(who=anyone, weight=st.sampled_from([0, 1, 5]))
    def changes_its_weight(self, who, weight):
        self.host(who).announce(weight=weight)
        self.race(self.host(who))

    def race(self, *first):
        """Those who know of the change first call their agents. The others do so while the rest arrives."""
        wiring = self.wiring
        self.keys += [f"worker/{next(self.numbers)}" for _ in range(4)]
        for host in first:
            self.calls_its_agents(host)
        late = self.random.sample(self.hosts, len(self.hosts))
        while True:
            ready = [(wiring.deliver, wire) for wire in wiring.ready(wiring.wires)]
            ready += [(wiring.deliver_news, wire) for wire in wiring.ready(wiring.news)]
            if late and (not ready or self.random.random() < 0.1):
                self.calls_its_agents(late.pop())
            elif ready:
                deliver, wire = self.random.choice(ready)
                deliver(wire)
                self.no_agent_is_active_twice()
            else:
                break
        wiring.pass_time(0.6)
        self.no_agent_is_active_twice()

    def calls_its_agents(self, host):
        for key in self.keys:
            if host.node.directory.home(key) == host.node_id:
                host.node.agents.locations.forget(key)  # as for a message from a caller that is new
                host.call(key)
        self.no_agent_is_active_twice()

    def no_agent_is_active_twice(self):
        for key in self.keys:
            assert len(active_at(self.wiring, key)) <= 1, f"{key} is active twice"


@pytest.mark.slow
def test_no_agent_is_active_twice():
    assert_seen(walk(Hosts, examples=60, steps=10), ["crash", "gift"])


def discard_only_the_changed(original):
    return lambda self, nodes: original(self, nodes if isinstance(nodes, tuple) else set(nodes) - self.lasting)


MISTAKES = {
    "a movable host ends nothing": (census.CensusTaker, "_review_lasting", lambda _: lambda *arguments: None),
    "responses outlast the home's own weight": (census._Census, "discard", discard_only_the_changed),
}


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_agent_is_active_twice_without_a_rule_of_validity(mistake, monkeypatch):
    owner, name, wrap = MISTAKES[mistake]
    monkeypatch.setattr(owner, name, wrap(getattr(owner, name)))
    with pytest.raises(AssertionError, match="is active twice"):
        replace_hosts(seeds=range(30))


def replace_hosts(seeds):
    for seed in seeds:
        hosts = Hosts()
        hosts.begin(seed, "by_key")
        hosts.joins(is_movable=True)
        hosts.crashes(3)
        hosts.joins(is_movable=False)
        for weight in (0, 1):
            hosts.changes_its_weight(0, weight)
        hosts.crashes(3)


@pytest.mark.slow
def test_the_same_walks_pass_with_all_rules():
    replace_hosts(seeds=range(5))
