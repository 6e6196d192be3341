"""A forwarder that keeps records repeats them to the nodes that can't get them from their authors."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.unit.protocol.builders import EXACT, make_record, node_id
from zmqagents.protocol.members.membership import Membership
from zmqagents.protocol.relay.relay import Relay
from zmqagents.protocol.relay.state import RelayLimits, RuleViolated
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import GOSSIP_PREFIX, Delta, decode_gossip, encode_envelope, encode_gossip
from zmqagents.protocol.wire.ids import ANYONE
from zmqagents.protocol.wire.record_pages import changed, paged
from zmqagents.protocol.wire.records import encode_record, is_changes


class Host:
    """A relay whose nodes are given by name. Each input returns the records that it has caused, by receiver."""

    def __init__(self, max_record_bytes=1 << 20):
        self.relay = Relay(node_id("host"), "default", RelayLimits(max_record_bytes=max_record_bytes))

    def receive(self, name, parts):
        self.relay.receive(node_id(name), parts, 0.0)
        gossip = [(receiver, parts) for receiver, parts in self.relay.take() if parts[0] == GOSSIP_PREFIX]
        return [(receiver, record) for receiver, parts in gossip for record in decode_gossip(parts).records]

    def say(self, name, frame):
        return self.receive(name, encode_envelope(f.Envelope(node_id(name), ANYONE, 0, 0, 0, 0, [frame])))

    def attach(self, name):
        return self.say(name, f.Attach(1, 1, "default", 1))

    def publish(self, name, *updates):
        self.attach(name)
        return self.receive(name, encode_gossip(Delta(node_id(name), list(updates))))

    def told_to_newcomer(self):
        self.attach("new")
        return [record for _, record in self.say("new", f.Listen(True, [], []))]

    def complaints(self):
        return [event.text for event in self.relay.take_events() if isinstance(event, RuleViolated)]


def record(name, version=1):
    return encode_record(make_record(name, version))


def history(name, count):
    """A record with pages of subscriptions, the changes that remove one each, and the final record."""
    first = make_record(name, subscriptions=[(EXACT, f"topic{index}", "reader") for index in range(100)])
    table = Membership(replace(first, subscriptions=paged(first.subscriptions)))
    updates = [table.own_encoded]
    for index in range(count):
        table.publish(replace(table.own, subscriptions=changed(table.own.subscriptions, f"s{index}", None)))
        updates += table.own_since(table.own.version - 1)
    assert all(map(is_changes, updates[1:]))
    return updates, table.own_encoded


FIRST_AND_CHANGE, _ = history("a", 1)


@pytest.fixture
def host():
    return Host()


def test_newcomer_gets_the_latest_record_of_each_node(host):
    host.publish("a", record("a", 1), record("a", 3), record("a", 2))
    host.publish("b", record("b"))
    assert host.told_to_newcomer() == [record("a", 3), record("b")]


def test_forwarder_keeps_nothing_by_default():
    host = Host(RelayLimits().max_record_bytes)
    host.publish("a", record("a"))
    assert host.told_to_newcomer() == host.complaints() == []


def test_first_record_goes_to_those_attached_earlier_except_quiet_members(host):
    assert host.told_to_newcomer() == host.attach("quiet") == []
    assert host.publish("a", record("a")) == [(node_id("new"), record("a"))]
    assert host.publish("a", record("a", 2)) == host.attach("quiet") == []


def test_new_listener_gets_the_version_that_it_has_missed(host):
    host.publish("a", record("a"))
    host.told_to_newcomer()
    host.publish("a", record("a", 2))
    assert host.say("new", f.Listen(False, [node_id("a")] * 2, [])) == [(node_id("new"), record("a", 2))]


def test_changes_are_applied(host):
    updates, latest = history("a", 2)
    host.publish("a", *updates, updates[1])
    assert host.told_to_newcomer() == [latest]


def test_record_is_forgotten_after_a_lost_change(host):
    (first, _, second_change), _ = history("a", 2)
    host.publish("a", first, second_change)
    assert host.told_to_newcomer() == []


def test_what_a_node_passes_on_is_ignored(host):
    updates, _ = history("b", 2)
    host.publish("a", record("a"), *updates)
    assert host.told_to_newcomer() == [record("a")]


def test_record_is_forgotten_when_its_node_leaves_or_is_lost(host):
    host.publish("a", record("a"))
    host.publish("b", record("b"))
    host.say("a", f.Bye(0, ""))
    host.relay.unreachable(node_id("b"), 0.0)
    assert host.told_to_newcomer() == []


def test_record_over_the_limit_is_reported_and_fits_once_another_has_gone():
    host = Host(len(record("a")))
    host.publish("a", record("a"), record("a", 2))
    host.publish("b", record("b"))
    [complaint] = host.complaints()
    assert "not kept for newcomers" in complaint
    assert host.told_to_newcomer() == [record("a", 2)]
    host.say("a", f.Bye(0, ""))
    host.publish("b", record("b", 2))
    assert host.told_to_newcomer() == [record("b", 2)]


def test_truncated_record_is_reported_and_outdates_the_kept_one(host):
    host.publish("a", record("a"), record("a", 2)[:-3])
    assert len(host.complaints()) == 1
    assert host.told_to_newcomer() == []


@given(update=st.sampled_from(FIRST_AND_CHANGE), start=st.integers(0, 120), noise=st.binary(max_size=4))
def test_damaged_update_affects_no_other_node(update, start, noise):
    host = Host()
    host.publish("b", record("b"))
    damaged = update[:start] + noise + update[start + max(len(noise), 1) :]
    host.publish("a", FIRST_AND_CHANGE[0], damaged, FIRST_AND_CHANGE[1])
    assert host.told_to_newcomer()[0] == record("b")
