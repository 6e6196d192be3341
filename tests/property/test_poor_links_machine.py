"""Whatever a link, the CPU or a clock does, every call ends; and a passing delay fails none (SPEC.md 6.4 and 12.7).

A laptop meets two servers directly, from behind NAT, or through a forwarder. It is on their LAN, or on a mobile link.
"""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

from tests.property import mutants
from tests.property.machines import Machine, assert_caught, assert_seen, walk
from tests.simulation.application import name_of
from tests.simulation.faults import CALM_S, MOBILE_LOSS, MOBILE_S, OUTAGE_LOSS, OUTAGE_ROUND_TRIP_S, WRONG_BY_S
from tests.simulation.routes import ROUTES, Site, deaths

ENDED_WITHIN_S = 45.0  # a call waits 30 s for a member that is out of reach
RECOVERED_AFTER_S = 6.0
HANDLER_S = 3.0
MAX_MEMBERS = 6
STEPS = 8


class PoorLinks(Machine):
    def __init__(self, route):
        super().__init__()
        self.route = route
        self.calls = []
        """Those since the cluster has last recovered from a fault that may fail them."""
        self.excused = []
        """The deaths until then."""

    @initialize(is_mobile=st.booleans(), seed=st.integers(0, 999))
    def start(self, is_mobile, seed):
        self.site = Site(self.route, servers=2, seed=seed)
        self.network, self.is_mobile = self.site.network, is_mobile
        self.network.move_away("laptop", MOBILE_S * is_mobile)
        self.laptop = self.site.add("laptop")
        self.site.settle(RECOVERED_AFTER_S)
        for member in self.site.members:
            member.handler_s = HANDLER_S

    def work(self):
        """Have the laptop and a server call agents on all members."""
        callers = (self.laptop, self.site.servers[0])
        self.calls += [caller.ask(f"worker/{number}") for caller in callers for number in range(6)]
        self.network.run(1.0)

    def end_calls(self):
        self.network.run_until(lambda: not any(call.is_open for call in self.calls), within_s=ENDED_WITHIN_S)

    # -- faults that fail no call ------------------------------------------------------------------------------

    @rule(seconds=st.sampled_from([2.0, 1.0]))
    def pause(self, seconds):
        self.work()
        self.network.pause("laptop", seconds)
        self.network.run(seconds + CALM_S)

    @precondition(lambda self: self.is_mobile)
    @rule()
    def pause_until_connections_close(self):
        """A link with a slow handshake gets the time for new ones."""
        self.network.lose_packets("laptop", 0.0)
        self.pause(4.5)
        self.network.run(RECOVERED_AFTER_S)

    @precondition(lambda self: self.is_mobile)
    @rule()
    def lose_packets(self):
        self.network.lose_packets("laptop", MOBILE_LOSS)
        self.work()

    @rule(seconds=st.sampled_from([5.0, 0.5]))
    def slow_down(self, seconds):
        self.work()
        self.network.worsen("laptop", seconds, round_trip_s=1.0)
        self.network.run(seconds + CALM_S)

    @precondition(lambda self: len(self.site.members) < MAX_MEMBERS)
    @rule(cores=st.sampled_from([0.1, 0.3]))
    def join_on_a_busy_machine(self, cores):
        self.work()
        self.network.share_cores(cores)
        for number in range(len(self.site.members), MAX_MEMBERS):
            self.site.add_server(f"newcomer-{number}-a")
        self.site.settle(RECOVERED_AFTER_S)

    # -- faults that may fail calls, but must not make them hang ------------------------------------------------

    @rule(how=st.sampled_from([{"loss": OUTAGE_LOSS}, {"round_trip_s": OUTAGE_ROUND_TRIP_S}]))
    def degrade(self, how):
        self.work()
        self.network.worsen("laptop", 10.0, **how)
        self.network.run(10.0)
        self.recover()

    @rule()
    def vanish(self):
        self.work()
        for place in [*(member.place for member in self.site.members), "forwarder"]:
            self.network.cut("laptop", place)
        self.work()
        self.end_calls()
        self.recover()

    @precondition(lambda self: self.route == "sealed")
    @rule(offset_s=st.sampled_from([WRONG_BY_S, -WRONG_BY_S]))
    def set_clock_wrong(self, offset_s):
        self.laptop.clock.wall_offset_s = offset_s
        self.work()
        self.end_calls()
        self.laptop.clock.wall_offset_s = 0.0
        self.recover()

    def recover(self):
        self.network.calm()
        self.end_calls()
        self.site.settle(RECOVERED_AFTER_S)
        self.site.settle(RECOVERED_AFTER_S)  # a death may have been declared during the first wait
        self.seen.update(name_of(call.outcomes[0]) for call in self.calls)
        self.calls, self.excused = [], deaths(self.site.members)

    # -- promises ----------------------------------------------------------------------------------------------

    @invariant()
    def nobody_alive_is_declared_dead(self):
        assert deaths(self.site.members) == self.excused

    @invariant()
    def no_call_fails(self):
        assert {name_of(outcome) for call in self.calls for outcome in call.outcomes} <= {"reply"}

    def finish(self):
        self.work()
        self.end_calls()
        self.no_call_fails()
        self.nobody_alive_is_declared_dead()
        self.seen.update(reply=len(self.calls), timeout=self.network.timeouts)
        assert max(sum((member.executed for member in self.site.members), Counter()).values()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("route", [*ROUTES, "sealed"])
def test_every_call_ends_and_a_passing_delay_fails_none(route):
    seen = walk(partial(PoorLinks, route), examples=16, steps=STEPS, salt=route)
    assert_seen(seen, ["reply", "timeout"])


@pytest.mark.slow
@pytest.mark.parametrize("mutant", mutants.POOR_LINKS, ids=str)
def test_mutant_is_caught(mutant):
    assert_caught(mutant, partial(PoorLinks, "sealed"), steps=STEPS)
