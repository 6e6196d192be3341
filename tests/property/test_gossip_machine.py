"""Whose gossip a node of a large cluster takes on links, if it can't hear their PUB (SPEC.md sections 6.3 and 13)."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

from tests.property import mutants
from tests.property.machines import assert_caught, assert_seen, walk
from tests.property.neighbourhood import Member, Neighbourhood, feature_sets
from zmqagents.protocol.state import NodeLimits
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import LINK_GOSSIP, Phase

LARGE_CLUSTER = {"FULL_MESH_MAX": 2, "SHED_ABOVE": 3, "BESIDE": 1}
MEMBERS = 12
STAND_INS = 3
TABLES_TO_JOIN = 3
FORGOTTEN_AFTER_S = 4.0
SETTLED_WITHIN_S = 2.0  # a source that is no longer wanted is told so after its next heartbeat

members = st.sampled_from(range(1, MEMBERS + 1))
changes = st.sampled_from(["connect", "end_link", "connect_briefly", "disconnect", "connect"])
kinds = st.sampled_from(["firewalled", "heard", "quiet"])


class Gossip(Neighbourhood):
    @initialize(
        place=st.integers(0, 99),
        cast=st.lists(st.tuples(kinds, feature_sets, changes), min_size=MEMBERS, max_size=MEMBERS),
    )
    def start(self, place, cast):
        self.start_node(NodeLimits(), LARGE_CLUSTER, f"node{place}")
        self.node.peer_discovered(("data://silent-seed",), None, self.now_s)
        self.listens_in = {}
        """The session in which each member has asked for the node's gossip."""
        for number, (kind, features, change) in enumerate(cast, 1):
            member = Member(self, f"{kind}{number}", features=features)
            if kind == "heard":
                self.open(member, member.record.gossip_endpoints)
            if kind == "quiet":
                member.announce(quiet=1, gossip_endpoints=())
            else:
                member.announce()
            self.change(number, change)
            self.only_full_members_stand_in_for_a_silent_seed()
        self.all_ask_for_gossip()

    def only_full_members_stand_in_for_a_silent_seed(self):
        tables = [member for member in self.members if member.has_received(f.SyncPull) and not member.record.quiet]
        assert self.node.is_synchronised() == (len(tables) >= TABLES_TO_JOIN)

    @rule(who=members, how=changes)
    def change(self, who, how):
        getattr(self.members[who], how)()

    @precondition(lambda self: len(self.members) < MEMBERS + 3)
    @rule()
    def former_member_connects(self):
        former = Member(self, f"former{len(self.members)}")
        former.announce(phase=Phase.LEFT)
        former.connect()

    @rule(are_selected=st.booleans(), how=changes)
    def change_all_that(self, are_selected, how):
        for member in self.members[1 : MEMBERS + 1]:
            if (member in self.selected()) == are_selected:
                getattr(member, how)()

    @rule()
    def all_ask_for_gossip(self):
        for member in self.members[: MEMBERS + 1]:
            member.send(f.Listen(True, [self.node.node_id], []))
            if member.is_linked:
                self.listens_in[member] = member.link.session

    @rule()
    def differing_table_is_pulled_on_a_link(self):
        """While the table changes, any member with a link will do. One without would never be asked."""
        ahead = [member for member in self.members[1:] if self.is_heard(member)]
        if not ahead:
            return
        self.pass_time(FORGOTTEN_AFTER_S)  # a pull may be lost with the link of a former member
        ahead[0].disconnect()
        ahead[0].is_in_sync = False
        self.change_table_for(2)
        for _ in range(4):
            self.forget_frames()
            self.change_table_for(1)
            assert any(member.has_received(f.SyncPull) for member in self.members)
        ahead[0].is_in_sync = True
        self.seen["repair"] += 1

    def change_table_for(self, seconds):
        for _ in range(2 * seconds):
            self.seed.announce()
            self.pass_time(0.5)

    @invariant()
    def gossip_flows_on_the_right_links(self):
        self.pass_time(SETTLED_WITHIN_S)
        self.forget_frames()
        polled = [member for member in self.members if member.is_linked and LINK_GOSSIP not in member.record.features]
        self.pass_time(max(len(polled), 1))  # one in each heartbeat
        sources = {member for member in self.members if member.serves_gossip and member.is_linked}
        sources.update(member for member in self.members if member.has_received(f.SyncPull))
        self.quiet_member_is_no_source(sources)
        self.only_members_with_a_link_count_as_sources(sources)
        self.request_for_gossip_lasts_as_long_as_its_link()

    def quiet_member_is_no_source(self, sources):
        assert not [member for member in sources if member.record.quiet]

    def only_members_with_a_link_count_as_sources(self, sources):
        """Others stand in for a selected member without a link, and none without a link takes their places."""
        selected = set(self.selected())
        linked = {member for member in self.members if member.is_linked and member.is_full_member}
        unheard = {member for member in selected if not self.is_heard(member)}
        assert sources <= linked
        assert sources & selected == unheard & linked
        stand_ins = sources - selected
        if unheard <= linked:
            assert not stand_ins
        else:
            assert len(stand_ins) == min(len(linked - selected), STAND_INS)
        self.seen[f"{len(stand_ins)} stand-ins"] += 1

    def request_for_gossip_lasts_as_long_as_its_link(self):
        for member in self.members:
            has_asked = member.is_linked and self.listens_in.get(member) == member.link.session
            assert bool(member.gossip_received) == has_asked, member
            self.seen["listener"] += has_asked

    def selected(self):
        """The members whose PUB the node dials."""
        return [member for member in self.members if self.dials_to(member.record.gossip_endpoints)]

    def forget_frames(self):
        for member in self.members:
            member.received.clear()
            member.gossip_received = 0


@pytest.mark.slow
def test_sources_of_gossip_are_full_members_with_a_link():
    seen = walk(Gossip, examples=240, steps=8)
    assert_seen(seen, ["0 stand-ins", "3 stand-ins", "repair", "listener", LINK_GOSSIP])


@pytest.mark.slow
@pytest.mark.parametrize("mutant", mutants.GOSSIP, ids=str)
def test_mutant_is_caught(mutant):
    assert_caught(mutant, Gossip, steps=8)
