"""An agent moves with its queued calls, under any order of delivery (SPEC.md section 8.6, "Moving queued agents")."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

from tests.property.machines import Machine, assert_seen, walk
from tests.unit.protocol.agents.wiring import STEP_S, Site, Wiring, active_at, key_that_goes, node_id
from zmqagents.protocol.agents.migration import PATIENCE_S
from zmqagents.protocol.wire.records import AppVersion
from zmqagents.runtime.limits.following import MAX_MOVES

CALLERS = [10, 11]
RELEASE = AppVersion(frozenset({"Text"}), 1, True)
HEALING_S = 8.0


class QueuedCalls(Machine):
    """One agent on three hosts, which queue its calls. It begins away from its home.

    A call in transit during a move may change its place. So a caller's wires are emptied before it calls, and before a
    move begins. All that the move itself sends arrives in any order.
    """

    def __init__(self):
        super().__init__()
        self.wiring = Wiring()
        self.hosts = []
        self.callers = []
        self.queues = {}
        self.calls = {}
        """By text, in the order in which they were made."""
        self.cancelled = set()
        self.most_sends = {}
        """By call: a move costs it one redirection, and a cancelled one may also send it by way of the home."""
        self.paused = set()
        """The calls that have been redirected so often that later ones may overtake them."""

    @initialize(has_state=st.booleans())
    def begin(self, has_state):
        first = self.add_host(1)
        self.key = key_that_goes(first, node_id(2))
        self.callers = [self.wiring.join(name) for name in CALLERS]
        self.calls_agent(0, 2)
        for name in (2, 3):
            self.add_host(name)
        for host in () if has_state else self.hosts:
            host.stateless.add(self.key)

    def add_host(self, name):
        host = self.wiring.join(name, ["worker"], release=RELEASE)
        queue = self.queues[host] = []
        host.begin = lambda running, _text: queue.append(running)
        self.hosts.append(host)
        return host

    def call_of(self, running):
        return self.calls[bytes(running.frame.payload).decode()]

    def flush_callers(self):
        ids = {caller.node_id for caller in self.callers}
        while wires := [wire for wire in self.wiring.ready(self.wiring.wires) if ids.intersection(wire)]:
            self.wiring.deliver(wires[0])

    # -- callers ---------------------------------------------------------------------------------------------------

    @rule(number=st.integers(0, 1), times=st.integers(1, 3))
    def calls_agent(self, number, times):
        self.flush_callers()
        for _ in range(times):
            text = f"c{len(self.calls)}"
            self.calls[text] = self.callers[number].call(self.key, text)
        self.flush_callers()

    @rule(data=st.data())
    def cancels_a_held_call(self, data):
        self.flush_callers()
        held = {
            (message.peer, message.frame.call_id)
            for host in self.hosts
            for message in host.node.agents.activations.held.get(self.key, ())
        }
        if calls := [call for call in self.calls.values() if (call.site.node_id, call.sent_as) in held]:
            call = data.draw(st.sampled_from(calls))
            call.site.cancel(call)
            self.cancelled.add(call.text)
            self.seen["cancelled call"] += 1
            self.flush_callers()

    # -- hosts -----------------------------------------------------------------------------------------------------

    @rule()
    def runs_a_call(self):
        for host, queue in self.queues.items():
            if queue:
                running = queue.pop(0)
                Site.begin(host, running, self.call_of(running).text)
                host.work()

    @rule(data=st.data(), taker=st.integers(0, 2), is_kept=st.sampled_from([False, False, False, True]))
    def moves(self, data, taker, is_kept):
        """With ``is_kept``, an operation outlasts the host's patience, so that a move to the home is cancelled."""
        self.flush_callers()
        host = next((one for one, queue in self.queues.items() if queue and one.node.agents.is_active(self.key)), None)
        if host is None or any(self.call_of(running)._way.hops >= MAX_MOVES for running in self.queues[host]):
            return
        agents, is_home = host.node.agents, host.node.directory.home(self.key) == host.node_id
        if is_home and (self.hosts[taker] is host or is_kept):
            return
        assert not is_kept or agents.enter_active(self.key)
        agents.vacate(self.key, self.hosts[taker].node_id if is_home else None)
        queued = data.draw(st.permutations(self.queues[host]))
        self.queues[host].clear()
        for running in queued:
            assert agents.hand_back_call(running.peer, running.frame.call_id)
            call = self.call_of(running)
            self.most_sends[call] = len(call.asked) + 1 + is_kept
        host.work()
        if is_kept:
            self.calls_agent(0, 1)
            self.time_passes(int(PATIENCE_S / STEP_S) + 2)
            assert agents.is_active(self.key)
            agents.left(self.key)
        if len(queued) > 1:
            self.seen["cancelled move" if is_kept else "move to a taker" if is_home else "move home"] += 1

    # -- the network -----------------------------------------------------------------------------------------------

    @precondition(lambda self: self.wiring.ready(self.wiring.wires))
    @rule(data=st.data(), times=st.integers(1, 12))
    def something_arrives(self, data, times):
        for _ in range(times):
            if wires := self.wiring.ready(self.wiring.wires):
                self.wiring.deliver(data.draw(st.sampled_from(wires)))

    @rule(steps=st.integers(1, 6))
    def time_passes(self, steps):
        self.paused.update(text for text, call in self.calls.items() if call.pauses)
        self.wiring.now_s += steps * STEP_S
        for site in self.wiring.sites.values():
            site.node.tick(self.wiring.now_s)
            site.look_again(paused=True)

    # -- what has to hold ------------------------------------------------------------------------------------------

    @property
    def handled(self):
        return [text for _, _, text in self.wiring.log]

    @invariant()
    def agent_is_active_once(self):
        assert not self.hosts or len(active_at(self.wiring, self.key)) <= 1

    @invariant()
    def move_redirects_calls_to_a_host_that_has_the_agent(self):
        for call, most in self.most_sends.items():
            assert len(call.asked) <= most, call.text

    @invariant()
    def calls_run_once_and_in_their_callers_order(self):
        self.paused.update(text for text, call in self.calls.items() if call.pauses)
        for caller in self.callers:
            started = [text for text in self.handled if self.calls[text].site is caller and text not in self.paused]
            assert started == [text for text in self.calls if text in started]

    def finish(self):
        for _ in range(int(HEALING_S * 2) if self.hosts else 0):
            self.calls_run_once_and_in_their_callers_order()
            self.wiring.pass_time(0.5)
            while any(self.queues.values()):
                self.runs_a_call()
        self.calls_run_once_and_in_their_callers_order()
        assert sorted(self.handled) == sorted(self.calls.keys() - self.cancelled)
        for text, call in self.calls.items():
            assert [outcome.partition(":")[2] for outcome in call.outcomes] == [text] * (text not in self.cancelled)
        for host in self.hosts:
            assert (len(host.node.served), host.node.agents.is_empty) == (0, True)


@pytest.mark.slow
def test_each_call_ends_once_and_in_its_callers_order_wherever_its_agent_moves():
    seen = walk(QueuedCalls, examples=200, steps=25)
    assert_seen(seen, ["move home", "move to a taker", "cancelled move", "cancelled call"])
