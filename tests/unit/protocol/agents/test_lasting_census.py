"""A response to a census outlasts the loss of a third host, unless it may have become incomplete (SPEC.md 8.6)."""

from itertools import count

import pytest
from msgspec.structs import replace

from tests.unit.protocol.agents.wiring import Wiring, active_at, keys_at, node_id
from zmqagents.protocol.agents.census import BUSY_S
from zmqagents.protocol.members.placement import rendezvous_score
from zmqagents.protocol.wire.frames import Claim
from zmqagents.protocol.wire.records import AppVersion

RELEASE = AppVersion(frozenset({"Text"}), 1, saves_state=True)
WORST, HEIR, HOME, BEST = 1, 2, 3, 4


def key_ranked(*names):
    keys = (f"worker/ranked{number}" for number in count())
    return next(key for key in keys if names == tuple(sorted(names, key=lambda name: -score(name, key))))


def score(name, key):
    return rendezvous_score(node_id(name), key, 1)


KEY = key_ranked(BEST, HOME, HEIR, WORST)


class Hosts:
    """Three hosts, named after their scores for KEY. The heir has taken its census."""

    def __init__(self, *, is_active=False, policy="by_key"):
        self.wiring = Wiring()
        self.policy = policy
        self.worst = self.join(WORST)
        if is_active:
            self.call(self.worst)
        self.home, self.heir = self.join(HOME), self.join(HEIR)
        self.keys = iter(keys_at(self.heir, 200))
        self.take_census()

    def join(self, name, release=RELEASE):
        return self.wiring.join(name, ["worker"], release=release, policy=self.policy)

    def call(self, site, key=KEY):
        call = site.call(key, "call")
        self.wiring.settle()
        assert call.outcomes

    def call_new_key(self):
        directory = self.heir.node.directory
        return self.heir.call(next(key for key in self.keys if directory.home(key) == self.heir.node_id))

    def take_census(self):
        """Return the number of hosts that the heir has asked."""
        self.wiring.sent.clear()
        call = self.call_new_key()
        self.wiring.settle()
        assert call.outcomes
        return self.wiring.sent["Census"]

    def announce(self, site, **fields):
        site.announce(**fields)
        self.wiring.settle()

    def give_to_the_worst(self, giver):
        giver.node.agents.vacate(KEY, self.worst.node_id)
        giver.work()

    def assert_heir_finds_the_agent(self):
        """The home dies, and its heir gets a call before any host can claim the agent there."""
        assert active_at(self.wiring, KEY) == [WORST]
        self.wiring.kill(self.home)
        self.wiring.bury(self.heir, self.home)
        call = self.heir.call(KEY, "last")
        assert active_at(self.wiring, KEY) == [WORST]
        self.wiring.held.clear()
        self.wiring.bury(self.worst, self.home)
        self.wiring.pass_time(1.0)
        assert call.outcomes


def test_heir_knows_an_agent_that_is_away_from_its_home_without_asking_again():
    hosts = Hosts(is_active=True)
    hosts.wiring.sent.clear()
    hosts.assert_heir_finds_the_agent()
    assert not hosts.wiring.sent["Census"]


def test_new_keys_do_not_wait_for_a_silent_host_after_a_third_has_died():
    hosts = Hosts()
    hosts.wiring.hold(hosts.heir, hosts.worst)
    hosts.wiring.die(hosts.home)
    assert hosts.take_census() == 0


@pytest.mark.parametrize("reason", ["movable", "another release"])
def test_heir_finds_an_agent_that_a_passing_host_has_given_away(reason):
    hosts = Hosts()
    if reason == "movable":
        best = hosts.join(BEST)
        hosts.announce(best, keeps_agents=False)
    else:
        best = hosts.join(BEST, replace(RELEASE, state_version=2))
    hosts.call(best)
    hosts.give_to_the_worst(best)
    hosts.wiring.settle()
    hosts.wiring.die(best)
    hosts.assert_heir_finds_the_agent()


def test_heir_finds_an_agent_that_a_movable_home_has_given_away_after_the_census():
    hosts = Hosts()
    hosts.announce(hosts.home, keeps_agents=False)
    hosts.wiring.die(hosts.join(BEST))
    assert hosts.take_census() == 2
    hosts.call(hosts.home)
    hosts.give_to_the_worst(hosts.home)
    hosts.wiring.settle()
    hosts.assert_heir_finds_the_agent()


def test_heir_finds_an_agent_that_arrived_from_a_dead_giver_after_the_response():
    hosts = Hosts()
    wiring = hosts.wiring
    best = hosts.join(BEST)
    hosts.announce(best, keeps_agents=False)
    hosts.call(best)
    hosts.give_to_the_worst(best)
    [adopt] = wiring.wires[best.node_id, hosts.worst.node_id]
    wiring.kill(best)
    wiring.bury(hosts.heir, best)
    hosts.call_new_key()
    for wire in [(hosts.heir.node_id, hosts.worst.node_id), (hosts.worst.node_id, hosts.heir.node_id)]:
        while wiring.wires[wire]:
            wiring.deliver(wire)
    hosts.worst.node.receive(best.node_id, adopt, wiring.now_s)
    wiring.settle()
    hosts.assert_heir_finds_the_agent()


def test_heir_finds_an_agent_that_was_activated_while_it_had_withdrawn():
    hosts = Hosts()
    for site in (hosts.home, hosts.heir):
        hosts.announce(site, weight=0)
    hosts.call(hosts.worst)
    for site in (hosts.home, hosts.heir):
        hosts.announce(site, weight=1)
    hosts.assert_heir_finds_the_agent()


@pytest.mark.parametrize("is_noticed", [True, False])
def test_heir_finds_an_agent_that_a_host_has_adopted_with_a_higher_weight(is_noticed):
    hosts = Hosts()
    wiring = hosts.wiring
    hosts.call(hosts.home)
    if not is_noticed:
        wiring.hold(hosts.heir, hosts.worst)
    hosts.announce(hosts.worst, weight=1_000_000)
    hosts.home.node.agents.send_home(KEY)
    wiring.settle()
    hosts.announce(hosts.worst, weight=1)
    if not is_noticed:
        known = hosts.heir.node.membership.get(hosts.worst.node_id)
        assert hosts.worst.node.record.version == known.version + 2
        hosts.heir.node.agents.record_changed(known, hosts.worst.node.record)  # as after a pull
    hosts.assert_heir_finds_the_agent()


def test_heir_finds_an_agent_that_a_host_has_adopted_while_it_pinned_it():
    hosts = Hosts()
    hosts.call(hosts.home)
    for pinned in ({KEY}, ()):
        hosts.worst.node.publish_record(replace(hosts.worst.node.record, pinned=frozenset(pinned)))
        hosts.wiring.settle()
        hosts.home.node.agents.send_home(KEY)
        hosts.wiring.settle()
    hosts.assert_heir_finds_the_agent()


def test_heir_finds_an_agent_whose_refused_handoff_has_crossed_the_census():
    wiring = Wiring()
    worst = wiring.join(WORST, ["worker"])
    worst.call(KEY, "first")
    heir = wiring.join(HEIR, ["worker"])
    home = wiring.add(HOME, ["worker"])
    wiring.hold(worst, home)
    wiring.connect(home, heir)
    wiring.settle()
    worst.node._declare_dead(home.node_id, wiring.now_s)
    assert (worst.node.directory.home(KEY), heir.node.directory.home(KEY)) == (heir.node_id, home.node_id)
    heir.node.agents.claims._entries.clear()  # as if it had never been the home
    worst.node.agents.send_home(KEY)
    worst.work()
    heir.call(*keys_at(heir))
    for wire in [(heir.node_id, worst.node_id), (worst.node_id, heir.node_id), (heir.node_id, worst.node_id)]:
        while wiring.wires[wire]:
            wiring.deliver(wire)
    wiring.kill(home)
    wiring.bury(heir, home)
    heir.call(KEY, "second")
    assert active_at(wiring, KEY) == [WORST]
    wiring.pass_time(1.0)
    assert heir.seen(KEY) == ["first", "second"]


@pytest.mark.parametrize("has_outlasted", [False, True])
@pytest.mark.parametrize("fault", ["reset", "refuted death"])
def test_host_is_asked_again_after_a_loss_and_a_fault_in_either_order(fault, has_outlasted):
    hosts = Hosts()
    if has_outlasted:
        hosts.wiring.die(hosts.home)
    if fault == "reset":
        hosts.wiring.reset(hosts.heir, hosts.worst)
        hosts.wiring.pass_time(2.0)
    else:
        hosts.heir.node.membership.refutations += 1
    if not has_outlasted:
        assert hosts.take_census() == 0
        hosts.wiring.die(hosts.home)
    assert hosts.take_census() == 1


def test_host_that_was_sent_rival_is_asked_again_after_a_loss():
    hosts = Hosts()
    for site in (hosts.worst, hosts.home):
        hosts.heir.node.agents.take(site.node_id, Claim(0, True, [KEY]), hosts.wiring.now_s)
    hosts.wiring.settle()
    hosts.wiring.die(hosts.home)
    assert hosts.take_census() == 1


def test_response_that_was_given_up_on_does_not_last():
    hosts = Hosts()
    best = hosts.join(BEST)
    hosts.wiring.hold(hosts.heir, best)
    call = hosts.call_new_key()
    hosts.wiring.pass_time(BUSY_S + 1)
    assert call.outcomes
    hosts.wiring.die(hosts.home)
    call = hosts.call_new_key()
    hosts.wiring.settle()
    assert not call.outcomes
