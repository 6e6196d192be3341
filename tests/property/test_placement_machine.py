"""Agent placement on a few nodes that join and leave, under any order of delivery (SPEC.md section 8.6)."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

from tests.property.machines import Machine, assert_seen, walk
from tests.unit.protocol.agents.wiring import QUIET, STEP_S, Call, Site, Wiring, active_at
from zmqagents.protocol.agents.activations import ActivationState
from zmqagents.protocol.agents.census import BUSY_S
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.protocol.wire.records import Phase

KEYS = [f"worker/{number}" for number in range(4)]
CALLER, HOSTS = 0, [1, 2, 3]
NAMES = [CALLER, *HOSTS]
HEALING_S = 12.0  # every wait of the protocol is over by then

names = st.sampled_from(NAMES)
hosts = st.sampled_from(HOSTS)
keys = st.sampled_from(KEYS)


class Placement(Machine):
    """Host 1 stays; host 3 joins late; the others may leave or die."""

    def __init__(self) -> None:
        super().__init__()
        self.wiring = Wiring()
        self.began_s = self.wiring.now_s
        self.by_name: dict[int, Site] = {}
        self.gone: set[int] = set()
        self.joined: set[int] = set()
        self.leaving: set[int] = set()
        self.unaware: list[tuple[int, int]] = []
        """Who has not noticed yet that another has died."""
        self.apart: set[frozenset[int]] = set()
        """Pairs that hold each other for dead."""
        self.faultless = True
        self.calls: list[Call] = []
        self.published: Counter[tuple[int, AgentKey]] = Counter()
        self.count = 0

    @initialize(
        policy=st.sampled_from(["by_key", "rebalance"]),
        lowest_first=st.booleans(),
        active=st.sampled_from([True, True, False]),
        is_steady=st.sampled_from([True, True, False]),
    )
    def begin(self, policy: str, lowest_first: bool, active: bool, is_steady: bool) -> None:
        self.by_name[CALLER] = self.wiring.join(CALLER)
        for name in HOSTS if lowest_first else HOSTS[::-1]:
            late = name == 3
            phase = Phase.JOINING if late else Phase.ACTIVE
            self.by_name[name] = self.wiring.join(name, ["worker"], phase=phase, policy=policy)
            if not late:
                self.joined.add(name)
        if not is_steady:  # as beside a host that may give agents away, where no response to a census lasts
            self.by_name[1].announce(keeps_agents=False)
            self.wiring.settle()
        if active:  # so that the third host becomes the home of agents that exist
            self.calls += [self.by_name[1].call(key, "first") for key in KEYS]
            self.wiring.settle()

    # -- who is there ----------------------------------------------------------------------------------------------

    def live(self) -> list[Site]:
        return [site for name, site in self.by_name.items() if name not in self.gone]

    def agreed(self) -> bool:
        """Whether all see the same hosts: only then does anybody else come or go, so long as nothing is broken."""
        views = {site.node.directory.view("worker") for site in self.live()}
        return len(views) == 1

    @precondition(lambda self: 3 not in self.joined | self.gone and (self.agreed() or not self.faultless))
    @rule(calls=st.sampled_from([True, True, False]))
    def third_joins(self, calls: bool) -> None:
        self.joined.add(3)
        self.by_name[3].become(Phase.ACTIVE)
        if calls:  # no claim has arrived yet, so only a census prevents a second activation
            for key in KEYS:
                self.calls_agent(3, key, None)

    @precondition(lambda self: self.agreed() or not self.faultless)
    @rule(name=st.sampled_from([2, 3]))
    def leaves(self, name: int) -> None:
        if name in self.joined - self.gone - self.leaving:
            self.leaving.add(name)
            self.by_name[name].become(Phase.LEAVING)

    @rule(name=st.sampled_from([2, 3]))
    def is_gone_when_all_is_done(self, name: int) -> None:
        site = self.by_name[name]
        if name not in self.leaving - self.gone or site.running or not site.node.agents.is_empty:
            return
        if site.node.unfinished_events or any(not call.outcomes for call in site.calls) or not site.node.is_quiet():
            return
        self.gone.add(name)
        site.node.leave()
        site.work()

    @rule(name=st.sampled_from([2, 3]))
    def dies(self, name: int) -> None:
        if name in self.gone or not self.wants_faults:
            return
        self.faultless = False
        self.gone.add(name)
        self.wiring.kill(self.by_name[name])
        self.unaware += [(site_name, name) for site_name in NAMES if site_name not in self.gone]

    @precondition(lambda self: self.unaware)
    @rule(data=st.data())
    def notices_a_death(self, data: st.DataObject) -> None:
        self.notice(data.draw(st.sampled_from(self.unaware)))

    def notice(self, pair: tuple[int, int]) -> None:
        self.unaware.remove(pair)
        if pair[0] not in self.gone:
            self.wiring.bury(self.by_name[pair[0]], self.by_name[pair[1]])

    # -- what is asked and told --------------------------------------------------------------------------------------

    @rule(name=names, key=keys, timeout_s=st.sampled_from([None, None, 0.2, 60.0]))
    def calls_agent(self, name: int, key: AgentKey, timeout_s: float | None) -> None:
        if name not in self.gone | self.leaving:
            self.count += 1
            self.calls.append(self.by_name[name].call(key, f"c{self.count}", timeout_s))

    @rule(name=names, key=keys, times=st.integers(1, 3))
    def publishes_events(self, name: int, key: AgentKey, times: int) -> None:
        for _ in range(times):
            if name not in self.gone | self.leaving:
                number = self.published[name, key]
                self.published[name, key] += 1
                self.by_name[name].publish(f"{name}:{number}", key)

    @rule(name=names)
    def addresses_every_agent(self, name: int) -> None:
        for key in KEYS:
            self.publishes_events(name, key, 2)
            self.calls_agent(name, key, None)

    @rule(name=hosts, key=keys)
    def becomes_slow(self, name: int, key: AgentKey) -> None:
        self.by_name[name].slow.add(key)

    @rule(name=hosts, key=keys)
    def becomes_quick(self, name: int, key: AgentKey) -> None:
        site = self.by_name[name]
        site.slow.discard(key)
        if name not in self.gone:
            site.finish(key, 1_000)

    @rule(name=hosts, key=keys)
    def ends_a_handler(self, name: int, key: AgentKey) -> None:
        if name not in self.gone:
            self.by_name[name].finish(key)

    # -- the network -------------------------------------------------------------------------------------------------

    @rule(data=st.data(), times=st.integers(1, 20))
    def something_arrives(self, data: st.DataObject, times: int) -> None:
        for _ in range(times):
            wires, news = self.wiring.ready(self.wiring.wires), self.wiring.ready(self.wiring.news)
            if not wires and not news:
                return
            index = data.draw(st.integers(0, len(wires) + len(news) - 1))
            if index < len(wires):
                self.wiring.deliver(wires[index])
            else:
                self.wiring.deliver_news(news[index - len(wires)])

    @rule()
    def everything_arrives(self) -> None:
        self.wiring.settle()

    @rule(one=names, other=names)
    def nothing_arrives_between_two(self, one: int, other: int) -> None:
        if one != other:
            self.wiring.hold(self.by_name[one], self.by_name[other])

    @rule(one=names, other=names)
    def something_arrives_between_two_again(self, one: int, other: int) -> None:
        if one != other and frozenset((one, other)) not in self.apart:
            self.wiring.release(self.by_name[one], self.by_name[other])

    wants_faults = True

    @rule(one=names, other=names)
    def link_is_reset(self, one: int, other: int) -> None:
        if one == other or not self.wants_faults or {one, other} & self.gone or frozenset((one, other)) in self.apart:
            return
        if self.by_name[other].node_id in self.by_name[one].node._state.peers:
            self.faultless = False
            self.wiring.reset(self.by_name[one], self.by_name[other])

    @rule(one=names, other=names)
    def two_are_cut_off(self, one: int, other: int) -> None:
        if one == other or not self.wants_faults or {one, other} & self.gone:
            return
        self.faultless = False
        self.apart.add(frozenset((one, other)))
        self.wiring.split(self.by_name[one], self.by_name[other])

    @precondition(lambda self: self.apart)
    @rule(data=st.data())
    def two_meet_again(self, data: st.DataObject) -> None:
        self.meet(data.draw(st.sampled_from(sorted(self.apart, key=sorted))))

    def meet(self, pair: frozenset[int]) -> None:
        self.apart.discard(pair)
        one, other = sorted(pair)
        if not pair & self.gone:
            self.wiring.connect(self.by_name[one], self.by_name[other])

    @rule(steps=st.integers(1, 6))
    def time_passes(self, steps: int) -> None:
        self.wiring.now_s += steps * STEP_S
        if self.wiring.now_s - self.began_s >= BUSY_S:
            self.faultless = False  # a census that does not wait is as good as a partition
        for site in self.live():
            site.node.tick(self.wiring.now_s)
            site.look_again(paused=True)

    # -- what has to hold --------------------------------------------------------------------------------------------

    @invariant()
    def agent_is_active_once_while_nothing_is_broken(self) -> None:
        if self.faultless:
            for key in KEYS:
                assert len(active_at(self.wiring, key)) <= 1, key

    @invariant()
    def event_comes_once_and_in_order_while_nothing_is_broken(self) -> None:
        if self.faultless:
            self.check_events(complete=False)

    @invariant()
    def call_ends_once(self) -> None:
        assert all(len(call.outcomes) <= 1 for call in self.calls)

    def check_events(self, *, complete: bool) -> None:
        handled: dict[tuple[int, AgentKey], list[int]] = {}
        for _, key, text in self.wiring.log:
            if ":" in text:
                name, number = map(int, text.split(":"))
                handled.setdefault((name, key), []).append(number)
        for where, numbers in handled.items():
            assert numbers == list(range(len(numbers))), where
        if complete:
            assert {where: len(numbers) for where, numbers in handled.items()} == dict(self.published)

    def finish(self) -> None:
        """Everything heals, and everybody ends what was begun."""
        if not self.by_name:
            return
        for pair in list(self.unaware):
            self.notice(pair)
        self.wiring.held.clear()
        for apart in list(self.apart):
            self.meet(apart)
        until_s = self.wiring.now_s + HEALING_S
        while self.wiring.now_s < until_s:
            self.wiring.pass_time(0.5)
            for site in self.live():
                site.slow.clear()
                for key in KEYS:
                    site.finish(key, 1_000)
            for name in (2, 3):
                self.is_gone_when_all_is_done(name)
        self.seen.update("event" if ":" in text else "call" for _, _, text in self.wiring.log if text != "first")
        self.check_rest()

    def check_rest(self) -> None:
        assert self.gone >= self.leaving, "whoever leaves gets done"
        late = [(call.site.name, call.text) for call in self.calls if call.site in self.live() and not call.outcomes]
        assert not late, late
        for key in KEYS:
            assert len([name for name in active_at(self.wiring, key) if name not in self.gone]) <= 1, key
        if self.faultless:
            self.check_events(complete=True)
            self.check_states()
        self.check_everybody_finds_everything()

    def check_states(self) -> None:
        """An agent knows all that it has handled, wherever that was."""
        for key in KEYS:
            handled = [text for _, handled_key, text in self.wiring.log if handled_key == key]
            kept = [site.agents[key].seen for site in self.live() if key in site.agents]
            assert kept == ([handled] if handled else []), key

    def check_everybody_finds_everything(self) -> None:
        for key in KEYS:
            answers = set()
            for site in self.live():
                if site.node.record.phase is Phase.JOINING:
                    continue
                call = site.call(key, "last")
                self.wiring.settle()
                assert call.outcomes, (site.name, key)
                assert len(call.asked) <= 4, (site.name, key, call.asked)
                answers.update(call.outcomes)
            assert len(answers) == 1, (key, answers)


class FaultlessPlacement(Placement):
    """The same without a fault: hosts come and go, and what is sent arrives at last."""

    wants_faults = False


class Rifts(Machine):
    """Hosts join under ``rebalance``. Some pairs of them can't reach each other, but the caller reaches all."""

    LIMITS = replace(QUIET, reach_wait_s=2.0)
    ENDED_S = 20.0  # for a rift to be noticed, a census to give up, and a call to wait at both ends

    def __init__(self) -> None:
        super().__init__()
        self.wiring = Wiring()
        self.wiring.patience_s = 2.0
        self.sites = [self.wiring.join(CALLER, limits=self.LIMITS)]
        for name in HOSTS:
            phase = Phase.ACTIVE if name == 2 else Phase.JOINING
            self.sites.append(self.wiring.join(name, ["worker"], phase=phase, policy="rebalance", limits=self.LIMITS))
        self.apart: set[tuple[int, int]] = set()
        self.calls = [self.sites[CALLER].call(key, f"first {key}") for key in KEYS]
        self.events: list[str] = []
        self.wiring.settle()

    @rule(name=st.sampled_from([1, 3]), envelopes=st.integers(0, 4), is_parted=st.booleans())
    def host_joins(self, name: int, envelopes: int, is_parted: bool) -> None:
        """A rift may then lose an ADOPT, or its response."""
        if self.sites[name].node.record.phase is not Phase.JOINING:
            return
        self.sites[name].become(Phase.ACTIVE)
        while news := self.wiring.ready(self.wiring.news):
            self.wiring.deliver_news(news[0])
        for _ in range(envelopes):
            for wire in self.wiring.ready(self.wiring.wires)[:1]:
                self.wiring.deliver(wire)
        if is_parted:
            self.rift_opens((min(name, 2), max(name, 2)))

    @rule(pair=st.sampled_from([(1, 2), (1, 3), (2, 3)]))
    def rift_opens(self, pair: tuple[int, int]) -> None:
        self.apart.add(pair)
        self.wiring.part(self.sites[pair[0]], self.sites[pair[1]])

    @precondition(lambda self: self.apart)
    @rule(data=st.data())
    def rift_closes(self, data: st.DataObject) -> None:
        self.close(data.draw(st.sampled_from(sorted(self.apart))))

    def close(self, pair: tuple[int, int]) -> None:
        self.apart.remove(pair)
        self.wiring.connect(self.sites[pair[0]], self.sites[pair[1]])

    @rule(name=names)
    def addresses_every_agent(self, name: int) -> None:
        for key in KEYS:
            self.calls.append(self.sites[name].call(key, f"call {len(self.calls)}"))
            self.events.append(f"event {len(self.events)}")
            self.sites[name].publish(self.events[-1], key)

    @rule(seconds=st.sampled_from([STEP_S, 1.0, 6.0]))
    def time_passes(self, seconds: float) -> None:
        self.wiring.pass_time(seconds)

    def finish(self) -> None:
        self.addresses_every_agent(2)
        self.wiring.pass_time(self.ENDED_S)
        assert [(call.site.name, call.text) for call in self.calls if len(call.outcomes) != 1] == []
        assert not any(site.node.agents.activations.held for site in self.sites)
        self.seen["in doubt"] += any(self.sites[2].state(key) is ActivationState.PACKED for key in KEYS)
        for pair in sorted(self.apart):
            self.close(pair)
        self.wiring.pass_time(4.0)
        self.check_rest()

    def check_rest(self) -> None:
        runs = Counter(text for _, _, text in self.wiring.log)
        for call in self.calls:
            [outcome] = call.outcomes
            self.seen[outcome] += 1
            assert outcome == "PEER_LOST" or runs[call.text] == outcome.endswith(call.text), (call.text, outcome)
        dead = {text for site in self.sites for text, _ in site.dead}
        assert [text for text in self.events if not runs[text] and text not in dead] == []
        for key in KEYS:
            home = self.wiring.sites[self.sites[CALLER].node.directory.home(key) or b""]
            assert active_at(self.wiring, key) == [home.name], key


def test_every_call_ends_although_hosts_cannot_reach_each_other() -> None:
    assert_seen(walk(Rifts, examples=100, steps=8), ["in doubt", "UNREACHABLE"])


@pytest.mark.parametrize("machine", [Placement, FaultlessPlacement])
def test_agent_has_one_activation_that_everybody_finds(machine: type[Placement]) -> None:
    assert_seen(walk(machine, examples=100, steps=40), ["call", "event"])
