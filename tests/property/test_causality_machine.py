"""A message waits for its causes, and for nothing else (SPEC.md section 8.9).

Several nodes publish to the agents of one host. All number their events from 1, and use the same sender ids. Hypothesis
chooses when each message arrives, if ever. The machine knows the true causes, whatever the stamps say.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule
from msgspec.structs import replace

from tests.property import mutants
from tests.property.machines import Machine, assert_caught, assert_seen, walk
from tests.unit.protocol.builders import event as make_event
from tests.unit.protocol.builders import make_record, node_id
from zmqagents.protocol.causality.ancestry import Ancestry, audience_of, origin_of
from zmqagents.protocol.causality.order import CausalOrder, Waiter
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import CAUSALITY, encode_record

NODES = ["host", "newcomer", "member"]
AGENTS = ["worker/a", "worker/b"]
UNMET_OVERDUE_S = 2.0
OVERDUE_S = 30.0
STEP_S = 0.25
NOTICED_WITHIN_S = 1.0 + STEP_S  # the longest interval between two queries

nodes = st.sampled_from(NODES)
senders = st.sampled_from(["sender/x", "sender/y"])
audiences = st.sampled_from([AGENTS, AGENTS[:1], AGENTS[1:]])
turns = st.tuples(nodes, senders, audiences, st.sampled_from(["is delayed", "arrives", "goes elsewhere"]))
indexes = st.sampled_from(range(-3, 3))


@dataclass(eq=False)
class Message:
    """An event for one agent or, without a stamp, a call."""

    frame: f.Event
    causes: list[Message]
    publisher: str = ""
    via: str = ""
    """A node that forwards it."""
    state: str = "in transit"
    """Or "waiting", "started", or "gone": it was handled elsewhere."""
    arrived_s: float = math.inf
    blocked_s: float = math.inf
    """When it last had a reason to wait."""
    may_be_overtaken: bool = False

    @property
    def agent(self):
        return self.frame.recipients[0]

    def follows(self, other):
        """Whether both are events of one sender on one node for one agent, and this is the later one."""
        stream, other_stream = ((one.publisher, one.frame.sender, one.agent) for one in (self, other))
        return bool(self.publisher) and stream == other_stream and self.frame.stamp.number > other.frame.stamp.number


class Causality(Machine):
    @initialize(stretch=st.sampled_from([1.0, 3.0]))
    def start(self, stretch):
        self.now_s = 0.0
        self.stretch = stretch
        self.messages = []
        self.inputs = []
        self.met = {"host"}
        self.dead = set()
        self.states = {name: NodeState(make_record(name), NodeLimits(stretch=stretch), 0.0) for name in NODES}
        self.orders = {
            node_id(name): CausalOrder(state, partial(self.send, name), partial(self.held_by, name), lambda *_: False)
            for name, state in self.states.items()
        }
        self.host = self.orders[node_id("host")]
        self.meet("member")

    def send(self, name, to, frame):
        self.inputs.append(partial(self.orders[to].receive, node_id(name), frame, self.now_s))

    def held_by(self, name):
        """A node retains the events that it has published or forwarded. The host hands its own to their agents."""
        unfinished = self.that_are("in transit")
        if name != "host":
            unfinished += self.that_are("waiting")
        return [message.frame for message in unfinished if name in (message.publisher, message.via)]

    def that_are(self, state):
        return [message for message in self.messages if message.state == state]

    def next_in_transit(self, index):
        """Choose a message that overtakes none of its own sender."""
        in_transit = self.that_are("in transit")
        first = [message for message in in_transit if not any(map(message.follows, in_transit))]
        return first[index % len(first)]

    def run_inputs(self):
        while self.inputs:
            self.inputs.pop(0)()

    # -- what happens ------------------------------------------------------------------------------------------

    @rule(turns=st.lists(turns, min_size=1, max_size=4), via=nodes, called=st.sampled_from(AGENTS))
    def converse(self, turns, via, called):
        """Each event causes the next, and the last causes a call, which arrives at once."""
        earlier = {agent: [] for agent in AGENTS}
        cause = stamp = None
        for publisher, sender, recipients, fate in turns:
            handler = Ancestry(origin_of(node_id(publisher)), sender, cause, stamp)
            stamp = self.orders[node_id(publisher)].stamp(sender, audience_of(recipients))
            cause = handler.publish(stamp)
            for agent in recipients:
                frame = replace(make_event("event", [agent]), sender=sender, cause=cause, stamp=stamp)
                message = Message(frame, earlier[agent].copy(), publisher, via)
                earlier[agent].append(message)
                self.post(message, fate)
        call = replace(make_event("call", [called]), cause=handler.cause())
        self.post(Message(call, earlier[called]), "arrives")
        self.wait(STEP_S)

    def post(self, message, fate):
        self.messages.append(message)
        if self.next_in_transit(-1) is not message:
            return
        if fate == "arrives":
            self.arrive(-1)
        elif fate == "goes elsewhere":
            self.be_handled_elsewhere(-1)

    @precondition(lambda self: self.that_are("in transit"))
    @rule(index=indexes)
    def arrive(self, index):
        message = self.next_in_transit(index)
        message.arrived_s = message.blocked_s = self.now_s
        frame = message.frame

        def resume():
            self.host.resume(waiter, starts=True)
            self.handle(message)

        if self.host.admit(message.agent, frame.cause, frame.stamp):
            self.handle(message)
        else:
            message.state = "waiting"
            wake = partial(self.inputs.append, resume)
            waiter = Waiter(message.agent, frame.cause.after, frame.stamp, self.now_s, wake)
            self.host.hold(waiter)
        self.run_inputs()
        self.message_waits_only_for_its_causes_and_its_sender()

    @precondition(lambda self: self.that_are("in transit"))
    @rule(index=indexes)
    def be_handled_elsewhere(self, index):
        message = self.next_in_transit(index)
        message.state = "gone"
        self.excuse(message)
        self.wait(NOTICED_WITHIN_S + STEP_S)

    @precondition(lambda self: "newcomer" not in self.met)
    @rule(name=st.just("newcomer"))
    def meet(self, name):
        record = replace(make_record(name), features=frozenset({CAUSALITY}))
        self.states["host"].membership.merge(encode_record(record), self.now_s)
        self.states[name].peer(node_id("host"))
        self.met.add(name)

    @precondition(lambda self: self.that_are("waiting") and not self.dead)
    @rule()
    def lose_member(self):
        self.states["host"].membership.mark_dead(node_id("member"), 1, self.now_s)
        self.dead.add("member")

    @precondition(lambda self: self.that_are("waiting"))
    @rule(seconds=st.sampled_from([0.25, 1.5, 4.0, 8.0, 32.0]))
    def wait(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            self.now_s += STEP_S
            self.review_waits()
            self.host.tick(self.now_s)
            self.run_inputs()
            self.wait_ends_with_its_reason()

    # -- the model ---------------------------------------------------------------------------------------------

    def is_given_up(self, cause, message):
        patience_s = OVERDUE_S if cause.publisher in self.met else self.stretch * UNMET_OVERDUE_S
        return cause.publisher in self.dead or self.now_s - message.arrived_s >= patience_s

    def excuse(self, event):
        """Nothing has to wait for this event any more, nor for the earlier ones of its sender."""
        if not event.may_be_overtaken:
            for message in [event, *filter(event.follows, self.messages)]:
                message.may_be_overtaken = True

    def review_waits(self):
        waiting = self.that_are("waiting")
        for message in waiting:
            if any(map(message.follows, waiting)):
                message.blocked_s = self.now_s
            for cause in message.causes:
                is_known_gone = cause.state == "gone" and cause.publisher in self.met
                if self.is_given_up(cause, message):
                    self.excuse(cause)
                elif cause.state != "started" and not is_known_gone:
                    message.blocked_s = self.now_s

    # -- promises ----------------------------------------------------------------------------------------------

    def handle(self, message):
        """A cause is awaited until it is gone or overdue, even if the host has not met its publisher."""
        assert not any(map(message.follows, self.that_are("waiting"))), "an event overtakes one of its sender"
        for cause in message.causes:
            publisher = "met" if cause.publisher in self.met else "unmet"
            assert cause.state == "started" or cause.may_be_overtaken, f"a cause is overtaken ({publisher} publisher)"
            self.seen[f"cause {cause.state}, {publisher}"] += 1
        message.state = "started"

    @invariant()
    def message_waits_only_for_its_causes_and_its_sender(self):
        waiting = self.that_are("waiting")
        for message in waiting:
            assert any(cause.state != "started" for cause in message.causes) or any(map(message.follows, waiting))

    def wait_ends_with_its_reason(self):
        """Whatever other events the publisher of a cause still holds."""
        for message in self.that_are("waiting"):
            assert self.now_s - message.blocked_s <= NOTICED_WITHIN_S, "a message waits without a reason"

    def finish(self):
        while self.that_are("in transit"):
            self.arrive(-1)
        while self.that_are("waiting"):
            self.wait(STEP_S)
        assert not len(self.host)


@pytest.mark.slow
def test_message_waits_for_its_causes_and_nothing_else():
    seen = walk(Causality, examples=600, steps=20)
    assert_seen(seen, ["cause started, unmet", "cause in transit, unmet", "cause in transit, met", "cause gone, met"])


@pytest.mark.slow
@pytest.mark.parametrize("mutant", mutants.CAUSALITY, ids=str)
def test_mutant_is_caught(mutant):
    assert_caught(mutant, Causality, steps=20)
