"""The faults that a run may have, and their injector."""

from __future__ import annotations

import math
from collections.abc import Iterable
from enum import StrEnum
from functools import partial
from itertools import product
from typing import TYPE_CHECKING

from tests.simulation.application import READ
from tests.simulation.clocks import MAX_DRIFT, Clock
from tests.simulation.forwarders import restarted
from tests.simulation.store import EVERYBODY, USUAL_S
from zmqagents.protocol.wire.records import Phase

if TYPE_CHECKING:
    from tests.simulation.process import Process
    from tests.simulation.world import World
    from zmqagents.protocol.wire.ids import AgentKey


class Fault(StrEnum):
    """What can go wrong; the values are the names on the command line."""

    DELAY = "delay"  # slow connections, each with a delay of its own
    GOSSIP_LOSS = "gossip-loss"
    LOSS = "loss"  # of envelopes, as a forwarder may lose them
    DUPLICATION = "dup"
    REORDERING = "reorder"
    BLIP = "blip"
    CUT = "cut"
    ONE_WAY = "one-way"  # a cut in one direction
    SPLIT = "split"  # cuts between all of one side and all of the other
    WALL = "wall"  # connections are refused though both ends live
    CRASH = "crash"  # SIGKILL; the port stays empty for a while
    RESTART = "restart"  # SIGKILL, and an immediate restart at the same port
    LEAVE = "leave"
    PAUSE = "pause"  # SIGSTOP and SIGCONT
    BUSY = "busy"  # the program blocks, its sockets live
    SKEW = "skew"  # clocks differ, and drift by up to 1 %
    ACCUSE = "accuse"  # one node declares another dead, for no reason
    FORWARDER = "forwarder"  # many can reach each other by two forwarders alone, of which one may be away
    SEALS = "seals"  # no fault but a setting: the forwarders are sealed
    QUIET = "quiet"  # two quiet members are there, of which one may be away, busy or suspended
    CASCADES = "cascades"  # no fault but a workload: handlers publish events, and processes wait for all they caused
    NAT = "nat"  # some places can't be dialled, and others have no gossip port that anybody can reach
    APART = "apart"  # two places can never connect, and there is no forwarder
    SLOW_LINK = "slow-link"  # one place is behind a link of 1 Mbit/s, and some responses are large
    MOBILE = "mobile"  # one place is 420 ms away, and its link loses up to 5 % of its packets
    HICCUP = "hiccup"  # a link pauses, or its round trip rises, for less than ZMTP's timeout
    OUTAGE = "outage"  # a link pauses, loses packets or slows down by more than that
    CPU = "cpu"  # handshakes use up the CPU, and messages and PONGs wait behind them
    WRONG_CLOCK = "wrong-clock"  # a wall clock is off by more than seals allow
    SLOW_STORE = "slow-store"  # agents' states are persisted in a store
    STORE_AWAY = "store-away"  # the same, and it can't be reached from one process, or from any
    LOST_COMMIT = "lost-commit"  # the same, and it executes requests, but its response is lost


STORE = frozenset({Fault.SLOW_STORE, Fault.STORE_AWAY, Fault.LOST_COMMIT})
"""With any of them, there is a state store."""
TOPOLOGIES = frozenset({Fault.NAT, Fault.APART, Fault.SLOW_LINK})
OUTLASTED = frozenset({Fault.MOBILE, Fault.HICCUP, Fault.CPU})
"""The poor links and busy machines under which no call may fail, and no live process may be declared dead."""
POOR = OUTLASTED | {Fault.OUTAGE}
_ON_REQUEST = frozenset({Fault.FORWARDER, Fault.SEALS, Fault.QUIET, Fault.CASCADES, Fault.WRONG_CLOCK})
ALL = frozenset(Fault) - STORE - TOPOLOGIES - POOR - _ON_REQUEST
GENTLE = frozenset(
    {
        Fault.DELAY,
        Fault.GOSSIP_LOSS,
        Fault.LOSS,
        Fault.DUPLICATION,
        Fault.REORDERING,
        Fault.BLIP,
        Fault.BUSY,
        Fault.SKEW,
    }
)
"""Those under which no call and no event may fail, and no agent may lose its state."""

MOVES = GENTLE - {Fault.LOSS, Fault.BLIP} | {Fault.LEAVE}
"""The same, with processes that leave and return. (A leaving process's last messages must not be lost.)"""

LIVES = GENTLE | {Fault.LEAVE, Fault.CRASH, Fault.RESTART}
"""Those under which no live process may be declared dead."""

PROFILES = {
    "all": ALL,
    "gentle": GENTLE,
    "moves": MOVES,
    "lives": LIVES,
    "relayed": GENTLE | {Fault.FORWARDER},
    "relayed-lives": LIVES | {Fault.FORWARDER},
    "relayed-all": ALL | {Fault.FORWARDER},
    "sealed": GENTLE | {Fault.FORWARDER, Fault.SEALS},
    "sealed-lives": LIVES | {Fault.FORWARDER, Fault.SEALS},
    "sealed-all": ALL | {Fault.FORWARDER, Fault.SEALS},
    "quiet-all": ALL | {Fault.QUIET},
    "nat-all": ALL | {Fault.NAT},
    "apart-all": ALL | {Fault.APART},
    "slow": GENTLE - {Fault.BLIP} | {Fault.SLOW_LINK},
    "slow-all": ALL | {Fault.SLOW_LINK, Fault.NAT},
    "poor": OUTLASTED,
    "poor-nat": OUTLASTED | {Fault.NAT},
    "poor-relayed": OUTLASTED | {Fault.FORWARDER},
    "poor-all": ALL | POOR | {Fault.NAT},
    "clocks": frozenset({Fault.FORWARDER, Fault.SEALS, Fault.WRONG_CLOCK}),
    "clocks-all": ALL | POOR | {Fault.FORWARDER, Fault.SEALS, Fault.WRONG_CLOCK},
    "kept": GENTLE | {Fault.SLOW_STORE},
    "kept-moves": MOVES | {Fault.SLOW_STORE},
    "kept-lives": LIVES | STORE | {Fault.PAUSE},
    "kept-all": ALL | STORE,
    "none": frozenset[Fault](),
}
"""Sets of faults that have a name."""


def name_of(kinds: frozenset[Fault]) -> str:
    """What these are called on the command line."""
    for name, profile in PROFILES.items():
        if kinds == profile:
            return name
    return ",".join(kind.value for kind in Fault if kind in kinds)


def faults_named(text: str) -> frozenset[Fault]:
    """What a command line means. ValueError if there is no such fault."""
    kinds: frozenset[Fault] = frozenset()
    for name in text.split(","):
        kinds |= PROFILES[name] if name in PROFILES else {Fault(name)}
    return kinds


FAULTS_EACH_S = 2.5  # faults started per second of virtual time
LASTING = {
    Fault.CUT: (0.2, 9.0),
    Fault.ONE_WAY: (0.2, 9.0),
    Fault.SPLIT: (0.2, 9.0),
    Fault.WALL: (0.2, 4.0),
    Fault.PAUSE: (0.1, 9.0),
    Fault.BUSY: (0.1, 20.0),
    Fault.CRASH: (0.3, 4.0),
    Fault.FORWARDER: (0.0, 4.0),
    Fault.QUIET: (0.1, 9.0),
    Fault.OUTAGE: (3.0, 20.0),
    Fault.WRONG_CLOCK: (0.2, 12.0),
    Fault.SLOW_STORE: (0.2, 4.0),
    Fault.STORE_AWAY: (0.2, 9.0),
    Fault.LOST_COMMIT: (0.2, 4.0),
}
"""How long they last, in seconds: on both sides of the 3.5 s of ZMTP, and of the 5 s after which silence is death."""

BUSY_BESIDE_LEAVERS = 0.2
"""Fraction of the time in LASTING: a leaving process waits for the others only so long, however busy they are."""
PATIENT_DRAIN_S = 25.0
"""For whoever leaves where no call may fail: handlers call each other through processes that are busy in turn."""
SHARES = {Fault.LOSS: 0.2, Fault.DUPLICATION: 0.3, Fault.REORDERING: 0.3}
"""The largest fraction of envelopes that random faults affect, for up to ROUGH_S."""
ROUGH_S = 2.5
RETURNS_AFTER_S = 0.5  # at least, after a process has left
HINDRANCES = 4  # cuts and walls at a time, so that something is left of the cluster
SLOWEST_S = 0.15
SLOWEST_STORE_S = 0.4
LOST_ANSWERS = 0.5  # the share of those of the store
MOBILE_S, MOBILE_LOSS = 0.42, 0.05
HICCUP_PAUSE_S, HICCUP_ROUND_TRIP_S = 2.0, 1.0
OUTAGE_LOSS, OUTAGE_ROUND_TRIP_S = 0.4, 4.0
CALM_S = 1.0  # between two hiccups, which would otherwise add up to an outage
CORES = (0.05, 0.1, 0.3)  # for five processes: 30 on one core have a sixth
WRONG_BY_S = 400.0


class Faults:
    """Causes the faults that are switched on; ``begun`` counts them."""

    def __init__(self, world: World, kinds: Iterable[Fault]) -> None:
        self._world = world
        self._network = world.network
        self._random = world.network.random
        self._kinds = frozenset(kinds)
        self._hindrances = 0
        self._troubled: set[str] = set()
        """The places whose link has a passing fault."""
        self.wrong_clocks: dict[Process, float] = {}
        """The processes whose clock is wrong, each with its right offset."""
        self.round_trip_s = 0.0
        """What the farthest place adds to a round trip when no link has a passing fault."""
        self.over_at_s = 0.0
        """When the last of them ends, if no more start."""
        self.deceptive_from_s = 0.0 if self._kinds & (TOPOLOGIES | {Fault.QUIET}) else math.inf
        """When the first fault began that can make a live process look dead."""
        self._sudden = [kind for kind in Fault if kind in self._kinds and kind in _DO]
        self._set_stage()

    def _set_stage(self) -> None:
        if Fault.DELAY in self._kinds and self._random.random() < 0.5:
            self._network.slowest_s = self._network.base_s = SLOWEST_S / 2
            self._count(Fault.DELAY)
        if Fault.GOSSIP_LOSS in self._kinds:
            self._network.gossip_loss = self._random.choice((0.02, 0.1, 0.4))
        if Fault.CPU in self._kinds:
            self._network.share_cores(self._random.choice(CORES))
            self._count(Fault.CPU)

    def make_mobile(self, place: str) -> None:
        """Put a place behind a mobile link."""
        self.round_trip_s = MOBILE_S
        self._network.move_away(place, MOBILE_S)
        self._network.lose_packets(place, self._random.uniform(0, MOBILE_LOSS))
        self._count(Fault.MOBILE)

    def _count(self, kind: Fault) -> None:
        self._network.caused[kind.value] += 1

    def clock(self, wall_offset_s: float) -> Clock:
        """The clock of a new process on a machine whose wall clock is so far off."""
        if Fault.SKEW not in self._kinds:
            return Clock()
        self._count(Fault.SKEW)
        rate = 1 + self._random.uniform(-MAX_DRIFT, MAX_DRIFT)
        return Clock(self._random.uniform(0, 10_000), rate, wall_offset_s)

    def step(self, seconds: float) -> None:
        """Perhaps start a fault, given the time until the next step."""
        if self._sudden and self._random.random() < seconds * FAULTS_EACH_S:
            kind = self._random.choice(self._sudden)
            if _DO[kind](self, kind):
                self._count(kind)
                if kind not in LIVES | STORE | OUTLASTED | {Fault.FORWARDER}:
                    self.deceptive_from_s = min(self.deceptive_from_s, self._network.now_s)

    def end(self) -> None:
        """Stop injecting faults, repair everything, and start a process at every port."""
        self._network.note("faults end")
        self._network.calm()
        for process in list(self.wrong_clocks):
            self._set_right(process)
        if self._world.store is not None:
            self._world.store.calm()
        for place, process in self._world.at_place.items():
            if not process.alive:
                self._world.start(place)
        for place in self._world.forwarders:
            self._replace(place)
        for place, member in self._world.quiet.items():
            if not member.alive:
                self._world.start_quiet(place)

    def _lasts(self, kind: Fault) -> float:
        seconds = self._random.uniform(*LASTING[kind]) * self._random.random()
        self.over_at_s = max(self.over_at_s, self._network.now_s + seconds)
        return seconds

    def _somebody(self) -> Process:
        return self._random.choice(self._world.alive)

    # -- between two -------------------------------------------------------------------------------------------

    def _blip(self, kind: Fault) -> bool:
        one, other = self._two()
        self._network.blip(one, other)
        return True

    def _cut(self, kind: Fault) -> bool:
        pair = self._two()
        return self._hinder(kind, [pair], one_way=kind is Fault.ONE_WAY)

    def _split(self, kind: Fault) -> bool:
        places = list(self._world.at_place)
        self._random.shuffle(places)
        middle = self._random.randrange(1, len(places))
        return self._hinder(kind, list(product(places[:middle], places[middle:])))

    def _wall(self, kind: Fault) -> bool:
        return self._hinder(kind, [self._two()])

    def _hinder(self, kind: Fault, pairs: list[tuple[str, str]], *, one_way: bool = False) -> bool:
        if self._hindrances >= HINDRANCES:
            return False
        self._hindrances += 1
        for one, other in pairs:
            if kind is Fault.WALL:
                self._network.wall(one, other)
            else:
                self._network.cut(one, other, one_way=one_way)
        self._network.after(self._lasts(kind), lambda: self._mend(pairs))
        return True

    def _mend(self, pairs: list[tuple[str, str]]) -> None:
        self._hindrances -= 1
        for one, other in pairs:
            self._network.mend(one, other)

    def _two(self) -> tuple[str, str]:
        one, other = self._random.sample([*self._world.at_place, *self._world.forwarders, *self._world.quiet], 2)
        return one, other

    # -- of one ------------------------------------------------------------------------------------------------

    def _crash(self, kind: Fault) -> bool:
        victim = self._somebody()
        if len(self._world.alive) < 3:
            return False
        victim.kill()
        if kind is Fault.RESTART:
            self._world.start(victim.place)
        else:
            self._network.after(self._lasts(kind), lambda: self._come_back(victim.place))
        return True

    def _come_back(self, place: str) -> None:
        if not self._world.at_place[place].alive:
            self._world.start(place)

    def _leave(self, kind: Fault) -> bool:
        victim = self._somebody()
        active = [process for process in self._world.alive if process.is_active]
        if len(active) < 3 or victim.is_held_up or not victim.is_active:
            return False
        if Fault.CRASH not in self._kinds:
            victim.retire(PATIENT_DRAIN_S)
        elif len(self._world.everybody) % 2:
            victim.retire(drain_s=0.2)  # and whatever runs longer is cut off
        else:
            victim.retire()
        self._return_later(victim)
        return True

    def _return_later(self, victim: Process) -> None:
        """Start the next incarnation once the leaving one is gone."""

        def look() -> None:
            if victim.alive:
                self._return_later(victim)
            else:
                self._come_back(victim.place)

        self._network.after(RETURNS_AFTER_S, look)

    def _pause(self, kind: Fault) -> bool:
        victim = self._somebody()
        if victim.suspended:
            return False
        victim.suspend(self._lasts(kind))
        if self._world.store is not None:
            for key in victim.node.agents.active():
                victim.do(partial(self._read, victim, key))
        return True

    @staticmethod
    def _read(process: Process, key: AgentKey) -> None:
        """The process resumes, and calls an agent that it considers its own: another may have it by now."""
        process.ask(key, READ)

    def _busy(self, kind: Fault) -> bool:
        seconds = self._lasts(kind)
        self._somebody().freeze(BUSY_BESIDE_LEAVERS * seconds if Fault.LEAVE in self._kinds else seconds)
        return True

    def _accuse(self, kind: Fault) -> bool:
        accuser, victim = self._somebody(), self._random.choice(self._world.everybody)
        if victim is accuser:
            return False
        accuser.do(lambda: accuser.node._declare_dead(victim.node_id, accuser.now_s))
        return True

    def _forwarder(self, kind: Fault) -> bool:
        """Kill one, if all nodes can do without it."""
        forwarders = self._world.forwarders
        if not all(one.alive and one.has(*self._world.alive) for one in forwarders.values()):
            return False
        place = self._random.choice(list(forwarders))
        forwarders[place].kill()
        self._network.after(self._lasts(kind), lambda: self._replace(place))
        return True

    def _quiet(self, kind: Fault) -> bool:
        """Kill or hold up a quiet member, or have it leave."""
        place = self._random.choice(list(self._world.quiet))
        member, lasts_s = self._world.quiet[place], self._lasts(kind)
        if not member.alive or member.is_held_up or member.record.phase is not Phase.ACTIVE:
            return False
        harm = self._random.choice(
            (member.kill, member.leave, partial(member.suspend, lasts_s), partial(member.freeze, lasts_s))
        )
        harm()
        self._network.after(lasts_s, lambda: self._replace_quiet(place))
        return True

    def _replace_quiet(self, place: str) -> None:
        if not self._world.quiet[place].alive:
            self._world.start_quiet(place)

    def _wrong_clock(self, kind: Fault) -> bool:
        victim = self._somebody()
        if victim in self.wrong_clocks or len(self.wrong_clocks) >= 2:
            return False
        self.wrong_clocks[victim] = victim.clock.wall_offset_s
        victim.clock.wall_offset_s += self._random.choice((-WRONG_BY_S, WRONG_BY_S))
        self._network.note(f"the clock of {victim.name} is off by {victim.clock.wall_offset_s:.0f}")
        if self._random.random() < 0.6:  # else nobody notices, and the calls have to end without that
            self._network.after(self._lasts(kind), lambda: self._set_right(victim))
        return True

    def _set_right(self, process: Process) -> None:
        self._network.note(f"the clock of {process.name} is right")
        process.clock.wall_offset_s = self.wrong_clocks.pop(process)

    # -- of a link ---------------------------------------------------------------------------------------------

    def _hiccup(self, kind: Fault) -> bool:
        if self._troubled:  # on the way between two places, their delays add up
            return False
        place, seconds = self._somebody().place, self._random.uniform(0, HICCUP_PAUSE_S)
        if self._random.random() < 0.5:
            return self._trouble(place, seconds, pauses=True)
        return self._trouble(place, 2 * seconds, round_trip_s=HICCUP_ROUND_TRIP_S)

    def _outage(self, kind: Fault) -> bool:
        place = self._somebody().place
        if place in self._troubled or len(self._troubled) >= 2:
            return False
        how = self._random.choice(({"pauses": True}, {"loss": OUTAGE_LOSS}, {"round_trip_s": OUTAGE_ROUND_TRIP_S}))
        return self._trouble(place, self._lasts(kind), **how)

    def _trouble(
        self, place: str, seconds: float, *, pauses: bool = False, loss: float = 0.0, round_trip_s: float = 0.0
    ) -> bool:
        network = self._network
        network.worsen(place, seconds, loss=loss, round_trip_s=round_trip_s)
        if pauses:
            network.pause(place, seconds)
        self.over_at_s = max(self.over_at_s, network.now_s + seconds)
        self._troubled.add(place)
        network.after(seconds + CALM_S, lambda: self._troubled.remove(place))
        return True

    # -- of the state store ------------------------------------------------------------------------------------

    def _slow_store(self, kind: Fault) -> bool:
        return self._impair(kind, "slowest_s", SLOWEST_STORE_S, USUAL_S)

    def _lose_answers(self, kind: Fault) -> bool:
        return self._impair(kind, "lost_answers", LOST_ANSWERS, 0.0)

    def _impair(self, kind: Fault, attribute: str, worst: float, usual: float) -> bool:
        store = self._world.store
        if getattr(store, attribute) != usual:
            return False
        self._network.note(f"{kind.value} begins")
        setattr(store, attribute, worst)
        self._network.after(self._lasts(kind), lambda: setattr(store, attribute, usual))
        return True

    def _store_away(self, kind: Fault) -> bool:
        place = self._random.choice([EVERYBODY, *self._world.at_place])
        store, until_s = self._world.store, self._network.now_s + self._lasts(kind)
        if store is None or store.back_s(place) > self._network.now_s:
            return False
        self._network.note(f"store is away for {place or 'everybody'}")
        store.away_until_s[place] = until_s
        return True

    def _replace(self, place: str) -> None:
        if not self._world.forwarders[place].alive:
            self._world.forwarders[place] = restarted(self._world.forwarders[place])

    # -- chance ------------------------------------------------------------------------------------------------

    def _rough(self, kind: Fault) -> bool:
        attribute = {Fault.LOSS: "loss", Fault.DUPLICATION: "duplication", Fault.REORDERING: "reordering"}[kind]
        if getattr(self._network, attribute):
            return False
        setattr(self._network, attribute, self._random.uniform(0, SHARES[kind]))
        self._network.after(self._random.uniform(0, ROUGH_S), lambda: setattr(self._network, attribute, 0.0))
        return True


_DO = {
    Fault.LOSS: Faults._rough,
    Fault.DUPLICATION: Faults._rough,
    Fault.REORDERING: Faults._rough,
    Fault.BLIP: Faults._blip,
    Fault.CUT: Faults._cut,
    Fault.ONE_WAY: Faults._cut,
    Fault.SPLIT: Faults._split,
    Fault.WALL: Faults._wall,
    Fault.CRASH: Faults._crash,
    Fault.RESTART: Faults._crash,
    Fault.LEAVE: Faults._leave,
    Fault.PAUSE: Faults._pause,
    Fault.BUSY: Faults._busy,
    Fault.ACCUSE: Faults._accuse,
    Fault.FORWARDER: Faults._forwarder,
    Fault.QUIET: Faults._quiet,
    Fault.HICCUP: Faults._hiccup,
    Fault.OUTAGE: Faults._outage,
    Fault.WRONG_CLOCK: Faults._wrong_clock,
    Fault.SLOW_STORE: Faults._slow_store,
    Fault.STORE_AWAY: Faults._store_away,
    Fault.LOST_COMMIT: Faults._lose_answers,
}
