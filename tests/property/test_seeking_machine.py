"""A member that can't be dialled is sought at once, and then ever more rarely (SPEC.md section 6.4)."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from tests.property import mutants
from tests.property.machines import assert_caught, assert_seen, walk
from tests.property.neighbourhood import STEP_S, Member, Neighbourhood, feature_sets
from zmqagents.protocol.state import NodeLimits
from zmqagents.protocol.wire import frames as f

SILENT_DIAL_S = 0.5
LONGEST_WAIT_S = 16.0

durations = st.sampled_from([0.25, 1.0, 4.0, 9.0])


@dataclass
class Search:
    due_s: float
    wait_s: float = 1.0
    """From the next SEEK to the one after it."""


class Seeking(Neighbourhood):
    """A search lasts while the node dials the member in vain, and has no connection. A new dial begins a new one."""

    @initialize(features=feature_sets, has_pub=st.booleans(), then_s=durations)
    def start(self, features, has_pub, then_s):
        self.start_node(NodeLimits(), {})
        self.member = Member(self, "hidden", features=features)
        self.member.announce(gossip_endpoints=self.member.record.gossip_endpoints if has_pub else ())
        self.search = None
        self.sought_s = 0.0
        self.outcome = "nothing"
        self.wait(then_s)

    @rule(then_s=durations)
    def member_dials_back(self, then_s):
        self.member.connect()
        self.wait(then_s)

    @rule(then_s=durations)
    def member_disconnects(self, then_s):
        self.member.disconnect()
        self.wait(then_s)

    @rule(then_s=durations)
    def dial_succeeds(self, then_s):
        self.open(self.member, self.member.record.endpoints)
        self.exchange()
        self.wait(then_s)

    @rule(then_s=durations)
    def member_moves_behind_nat(self, then_s):
        self.member.disconnect()
        self.member.announce(endpoints=(f"data://address-{self.member.record.version}-host",))
        self.wait(then_s)

    def wait(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            self.seed.received.clear()
            was_connected = self.member.path is not None
            self.pass_time(STEP_S)
            assert not (was_connected and self.seed.has_received(f.Seek)), "a connected member is sought"
            self.each_search_has_its_own_back_off()

    def is_new_search(self, dials):
        if self.search is None:
            return True
        are_new = [dial.since_s > self.sought_s for dial in dials]
        if self.search.due_s <= self.now_s:
            return all(are_new)  # else the SEEK for an older dial serves both
        return any(are_new)

    def each_search_has_its_own_back_off(self):
        record = self.member.record
        dials = self.dials_to(record.endpoints + record.gossip_endpoints)
        is_sought = self.seed.has_received(f.Seek)
        if self.member.path is not None:
            if self.search is not None:
                self.outcome = "its dial" if self.member.path == self.member.node_id else "our dial"
            self.search = None
            return
        silent = [dial for dial in dials if self.now_s - dial.since_s >= SILENT_DIAL_S]
        if silent and self.is_new_search(silent):
            self.search = Search(self.now_s)
            self.seen[f"search after {self.outcome}"] += 1
        is_due = bool(silent) and self.search.due_s <= self.now_s
        assert is_sought == is_due, f"at {self.now_s}, with {self.search}"
        if is_sought:
            self.sought_s = self.now_s
            self.search = Search(self.now_s + self.search.wait_s, min(2 * self.search.wait_s, LONGEST_WAIT_S))


@pytest.mark.slow
def test_member_that_is_sought_anew_is_sought_at_once():
    assert_seen(walk(Seeking, examples=200, steps=10), ["search after its dial", "search after our dial"])


@pytest.mark.slow
@pytest.mark.parametrize("mutant", mutants.SEEKING, ids=str)
def test_mutant_is_caught(mutant):
    assert_caught(mutant, Seeking, steps=10)
