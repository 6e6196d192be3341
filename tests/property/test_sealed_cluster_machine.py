"""A cluster keeps the seven properties of SPEC.md section 12.7, while an attacker runs its sealed forwarders.

No member can be dialled. ``tests/simulation/hostile.py`` has what the attacker does, and checks property 5.
``tests/simulation/seals.py`` checks properties 3 and 4 for each seal that opens.
"""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from itertools import combinations
from unittest.mock import patch

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

pytest.importorskip("cryptography")

from tests.property.machines import Machine, assert_seen, walk
from tests.simulation.faults import Fault
from tests.simulation.forwarders import Forwarder, restarted
from tests.simulation.hostile import MISCHIEFS, TAMPERING, WORDS, Attacker, HostileForwarder
from tests.simulation.seals import Sealing, secret
from tests.simulation.steered import Layout, SteeredWorld, lowered
from zmqagents.transport import stamps

MAX_STRANGERS = 8
NODES = 4

members = st.sampled_from(range(NODES))
durations = st.sampled_from([0.3, 2.0, 7.0])  # on both sides of the times after which a member counts as dead


class AttackedWorld(SteeredWorld):
    """Has two sealed forwarders; or one, beside an honest one that has the cluster key."""

    max_strangers = MAX_STRANGERS

    def __init__(self, seed, *, beside_plain):
        self._beside_plain = beside_plain
        super().__init__(Layout(route="forwarder", behaves_like=5, nodes=NODES, seed=seed))

    def _lay_out_topology(self):
        network = self.network
        self.sealing = network.sealing = Sealing(network)
        self.sealing.expects_refusals = True
        self.attacker = Attacker(self.sealing)
        hostile = type("Hostile", (HostileForwarder,), {"attacker": self.attacker})
        self.forwarders = {"f1": hostile(network, "f1")}
        if self._beside_plain:
            self.forwarders["f2"] = Forwarder(network, "f2")
            self.sealing.plain.add(self.forwarders["f2"].endpoint)
        else:
            self.forwarders["f2"] = hostile(network, "f2")
        network.base_s = 0.01
        self._busyness = 0.03
        self._seeds = 0
        for one, other in combinations(self._places, 2):
            network.part(one, other, refuses=False)

    @property
    def hostile(self):
        return [forwarder for forwarder in self.forwarders.values() if isinstance(forwarder, HostileForwarder)]

    def misbehave(self, mischiefs, share):
        self.attacker.mischiefs, self.attacker.share = mischiefs, share
        self._suffer(Fault.CUT)

    def behave(self):
        """Hand the forwarders back to their owner, who restarts them."""
        if self.attacker.mischiefs:
            self.attacker.mischiefs = []
            for forwarder in self.hostile:
                self.restart(forwarder)

    def restart(self, forwarder):
        self._suffer(Fault.FORWARDER)
        forwarder.kill()
        self.forwarders[forwarder.place] = restarted(forwarder)


class SealedCluster(Machine):
    def __init__(self):
        super().__init__()
        self.patches = ExitStack()
        self.rounds = 0

    @initialize(seed=st.integers(0, 999), beside_plain=st.booleans(), remembers_one=st.booleans())
    def start(self, seed, beside_plain, remembers_one):
        self.patches.enter_context(lowered({"MAX_STRANGERS": MAX_STRANGERS}))
        if remembers_one:  # links must then recognize what is repeated
            self.patches.enter_context(patch.object(stamps, "MAX_SENDERS", 1))
        self.world = AttackedWorld(seed, beside_plain=beside_plain)
        self.world.expect("tables converge at the start", self.world.is_converged, 7.0)

    # -- the attacker ------------------------------------------------------------------------------------------

    @rule(
        mischiefs=st.just(MISCHIEFS) | st.lists(st.sampled_from(MISCHIEFS), min_size=1, unique=True),
        share=st.sampled_from([0.1, 0.5, 1.0]),
        then_s=durations,
    )
    def misbehave(self, mischiefs, share, then_s):
        self.world.misbehave(mischiefs, share)
        self.work(then_s)

    @rule(age_s=st.sampled_from([0, 295, 301, 3_600]))
    def play_recordings(self, age_s):
        self.world.pass_time(0.1)  # what is in flight arrives, since the jump is no fault of the forwarders
        self.world.sealing.skipped_s += age_s
        self.world._suffer(Fault.LOSS)
        for forwarder in self.world.hostile:
            forwarder.play_all(20)
        self.world.pass_time(0.3)

    @rule(which=st.sampled_from(["f1", "f2"]))
    def restart_forwarder(self, which):
        self.world.restart(self.world.forwarders[which])

    # -- the members -------------------------------------------------------------------------------------------

    @rule(then_s=durations)
    def work(self, then_s):
        self.world.start_work()
        self.world.pass_time(then_s)

    @rule(who=members)
    def subscribe(self, who):
        self.world.subscribe(self.world.member(who))
        self.world.pass_time(0.1)

    @precondition(lambda self: len(self.world.ready) == NODES)
    @rule(who=members, crashes=st.booleans())
    def restart_member(self, who, crashes):
        self.replace(self.world.member(who), crashes=crashes)

    def replace(self, process, *, crashes):
        if crashes:
            self.world.kill(process)
        else:
            self.world.retire(process, in_a_hurry=True)
        self.world.expect("it ends", lambda: not process.alive, 10.0)
        self.world.replace_the_missing()
        self.world.pass_time(0.3)

    @rule()
    def next_round_of_rotation(self):
        """Rule 13. After the third round, the attacker learns the old key."""
        generation, step = divmod(self.rounds, 3)
        old, new = secret(generation), secret(generation + 1)
        self.rounds += 1
        self.world.sealing.secrets = [[old, new], [new, old], [new]][step]
        for process in self.world.alive:
            self.world.start_work()
            self.replace(process, crashes=False)
            if not self.world.recent - {Fault.CRASH, Fault.DELAY}:
                self.world.expect("members of two rounds meet", self.world.is_converged, 10.0)
        if step == 2:
            self.world.attacker.secrets.append(old)
            self.seen["rotation"] += 1

    # -- the properties ----------------------------------------------------------------------------------------

    @invariant()
    def no_call_runs_twice_and_peers_stay_bounded(self):
        """Properties 1 and 7, and the other promises of every cluster."""
        for promise in self.world.invariants:
            promise.check()

    @rule()
    def cluster_recovers(self):
        """Property 2."""
        self.world.behave()
        self.world.recover()
        self.world.forget_faults()

    @rule(who=members, seconds=st.sampled_from([20, 400]))
    def sender_that_is_set_back_is_heard_again(self, who, seconds):
        """Property 6: once its clock is right again."""
        process = self.world.member(who)
        self.world._suffer(Fault.CUT)
        process.sealer.set_back(seconds)
        self.work(0.3)
        process.clock.wall_offset_s = 0.0
        self.cluster_recovers()

    @invariant()
    def nobody_joins_or_is_quoted(self):
        """Rule 11."""
        for process in self.world.alive:
            assert "intruder" not in process.members
            assert WORDS not in repr([process.forwarders_lost, process.refusals, process.strays]), "it is quoted"
        assert WORDS not in repr(self.world.sealing.refusal_texts)

    def finish(self):
        self.cluster_recovers()
        self.seen += self.world.achieved() + self.world.sealing.seen + self.world.attacker.done
        self.world.call_every_agent()
        self.world.expect("waits for cascades end", lambda: not any(one.awaited for one in self.world.alive), 10.0)
        for promise in self.world.invariants:
            promise.check_end()

    def teardown(self):
        with self.patches:
            super().teardown()


def try_each_property(*, beside_plain=False, remembers_one=False):
    """Take a fixed walk, since a few random ones may leave out any rule."""
    state = SealedCluster()
    steps = [
        lambda: state.start(seed=1, beside_plain=beside_plain, remembers_one=remembers_one),
        lambda: state.subscribe(0),
        lambda: state.misbehave(TAMPERING, 0.5, 2.0),
        lambda: state.restart_member(1, crashes=False),
        lambda: state.play_recordings(0),
        lambda: state.misbehave(["lie"], 1.0, 2.0),
        state.cluster_recovers,
        lambda: state.restart_forwarder("f2"),  # its pairs move to the other
        lambda: state.misbehave(["say_bye"], 0.5, 0.3),
        state.cluster_recovers,
        lambda: state.misbehave(["drop"], 0.5, 0.3),
        lambda: state.play_recordings(301),
        lambda: state.sender_that_is_set_back_is_heard_again(2, 20),
        lambda: state.misbehave(TAMPERING, 0.1, 0.3),
        state.next_round_of_rotation,
        state.cluster_recovers,
        state.next_round_of_rotation,
        state.next_round_of_rotation,
        lambda: state.misbehave(["forge"], 0.5, 0.3),
        state.finish,
    ]
    with state.patches:
        for step in steps:
            step()
            state.no_call_runs_twice_and_peers_stay_bounded()
            state.nobody_joins_or_is_quoted()
    refusals = [f"refused: {code}" for code in ("MALFORMED", "WRONG_NODE", "ILLEGAL_NOW", "TOO_LARGE")]
    assert_seen(state.seen, ["reply", "handled event", "opened", "dropped", "rotation", *MISCHIEFS, *refusals])


@pytest.mark.timeout(1_200)  # shrinking a failure may take five minutes
def test_sealed_cluster_keeps_its_properties():
    seen = Counter()
    for salt in "abc":  # short runs, since from its tenth example on, Hypothesis mostly varies earlier ones
        seen += walk(SealedCluster, examples=24, steps=8, salt=salt)
    assert_seen(seen, ["reply", "handled event", "opened", "dropped"])


@pytest.mark.parametrize(("beside_plain", "remembers_one"), [(False, False), (False, True), (True, False)])
def test_each_property_holds(beside_plain, remembers_one):
    try_each_property(beside_plain=beside_plain, remembers_one=remembers_one)


def test_host_that_returns_from_the_dead_during_a_census_is_asked_for_its_agents():
    """8.6: its earlier wait must not count as a timeout, or one of its agents stays active twice."""
    state = SealedCluster()
    with state.patches:
        state.start(seed=418, beside_plain=False, remembers_one=True)
        state.play_recordings(301)
        state.next_round_of_rotation()
        state.misbehave(MISCHIEFS, 0.5, 2.0)
        state.play_recordings(301)
        state.restart_member(2, crashes=True)
        state.play_recordings(3_600)
        state.misbehave(MISCHIEFS, 1.0, 7.0)
        state.play_recordings(295)
        state.misbehave(["repeat"], 0.1, 2.0)
        state.restart_member(3, crashes=True)
        state.play_recordings(0)
        state.finish()
