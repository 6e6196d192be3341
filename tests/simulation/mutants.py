"""Deliberate faults in the core, each of which the simulation has to detect.

A mutant is a small patch to one function that imitates a plausible mistake. One that no seed catches shows a gap in the
simulation. How a link treats earlier sessions is left to tests/property/test_link.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import pytest

from tests.simulation.faults import faults_named
from tests.simulation.world import Report, Scenario, World
from tests.twins.store import MemoryStore
from zmqagents.protocol.agents.activations import ActivationDirectory
from zmqagents.protocol.agents.arrivals import Arrivals
from zmqagents.protocol.agents.call_chains import Chains
from zmqagents.protocol.agents.census import CensusTaker
from zmqagents.protocol.agents.claims import Claims
from zmqagents.protocol.agents.duplicates import DuplicateFilter
from zmqagents.protocol.agents.event_order import EventOrder
from zmqagents.protocol.agents.locations import LocationCache
from zmqagents.protocol.agents.migration import MigrationManager
from zmqagents.protocol.agents.traffic import Traffic
from zmqagents.protocol.causality.idle import Activity
from zmqagents.protocol.causality.order import CausalOrder
from zmqagents.protocol.gossip.sync import Sync
from zmqagents.protocol.link.calls import PendingCalls, ServedCalls
from zmqagents.protocol.link.events import EventOutbox, PendingAck
from zmqagents.protocol.link.link import HandshakeOutcome, Link
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.liveness import failure_detector as detector
from zmqagents.protocol.members.membership import Membership
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.records import decode_record
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.dispatch.deduplication import Deduplicator
from zmqagents.state import Row

Function = Callable[..., Any]
Wrapper = Callable[[Function], Function]


@dataclass(frozen=True)
class Mutant:
    """``owner.function`` is replaced by the result of ``wrap``; ``faults`` are those that expose it."""

    name: str
    owner: type | Any
    function: str
    wrap: Wrapper
    faults: str = "all"
    seed: int = 0
    """One that is known to catch it. Trying it first saves the tests' time."""

    def __str__(self) -> str:
        return self.name


def nothing(result: object = None) -> Wrapper:
    """Does nothing, and returns ``result``."""
    return lambda original: lambda *arguments, **named: result


# -- links -----------------------------------------------------------------------------------------------------


def deliver_duplicates(original: Function) -> Function:
    def deliver(self: Link, first: int, frames: list[Any], now_s: float) -> Any:
        if first <= self._delivered:
            self._delivered = first - 1
        return original(self, first, frames, now_s)

    return deliver


def acknowledge_what_is_missing(original: Function) -> Function:
    def deliver(self: Link, first: int, frames: list[Any], now_s: float) -> Any:
        self._delivered = max(self._delivered, first - 1)
        return original(self, first, frames, now_s)

    return deliver


def deliver_ahead_of_a_gap(original: Function) -> Function:
    def deliver(self: Link, first: int, frames: list[Any], now_s: float) -> Any:
        early = first > self._delivered + 1
        fresh = original(self, first, frames, now_s)
        return list(enumerate(frames, first)) if early else fresh

    return deliver


def forget_what_is_unacknowledged(original: Function) -> Function:
    def resend(self: Link) -> None:
        self._unacked.clear()
        self._inflight_bytes = 0
        original(self)

    return resend


def adopt_without_reset(original: Function) -> Function:
    def hello(self: Link, session: int, known_session: int) -> HandshakeOutcome:
        outcome: HandshakeOutcome = original(self, session, known_session)
        if outcome is HandshakeOutcome.RESET_FIRST:
            self._adopt(session)
            return HandshakeOutcome.ADOPTED
        return outcome

    return hello


LINKS = [
    Mutant("duplicates are delivered", Link, "_deliver", deliver_duplicates),
    Mutant("what is missing is acknowledged", Link, "_deliver", acknowledge_what_is_missing),
    Mutant("frames are delivered ahead of a gap", Link, "_deliver", deliver_ahead_of_a_gap),
    Mutant("nothing is sent again", Link, "resend", forget_what_is_unacknowledged),
    Mutant("a PONG proves no loss", Link, "pong", nothing(), seed=4),
    Mutant("the window is ignored", Link, "_fitting", lambda _: lambda self: self._queued[: self._limits.batch_frames]),
    Mutant("a newer session is adopted without a reset", Link, "hello", adopt_without_reset, seed=2),
]


# -- calls and events ------------------------------------------------------------------------------------------


def end_twice(original: Function) -> Function:
    def end(self: PendingCalls[Any], call_id: int, peer: bytes) -> Any:
        pending = original(self, call_id, peer)
        if pending is not None and call_id % 3 == 0:
            self.begin(call_id, peer, pending.token, None, pending.weight_bytes)
        return pending

    return end


def drop_events(original: Function) -> Function:
    def drain(self: EventOutbox, **named: Any) -> list[Any]:
        original(self, **named)
        return []

    return drain


def take_all_for_unread(original: Function) -> Function:
    def reset_link(self: NodeState, peer: Peer) -> None:
        peer.said_bye = True
        original(self, peer)

    return reset_link


def forget_deadline(original: Function) -> Function:
    def begin(self: PendingCalls[Any], call_id: int, peer: bytes, token: object, _: object, weight: int = 0) -> None:
        original(self, call_id, peer, token, None, weight)

    return begin


MESSAGES = [
    Mutant("calls to a lost peer wait on", PendingCalls, "lose_peer", nothing([])),
    Mutant("a call ends twice", PendingCalls, "end", end_twice),
    Mutant("deadlines are forgotten", PendingCalls, "begin", forget_deadline),
    Mutant("no handler hears that its caller is gone", ServedCalls, "lose_peer", nothing([]), seed=1),
    Mutant("a deadline cancels no handler", Traffic, "_send_cancel", nothing(), seed=6),
    Mutant("whatever was lost is undeliverable", NodeState, "reset_link", take_all_for_unread),
    Mutant("unfinished events are dropped with their link", EventOutbox, "drain", drop_events),
    Mutant("a finished event is not told of", PendingAck, "finish", nothing()),
    Mutant("an event that is sent again is handled again", DuplicateFilter, "is_copy", nothing(False), seed=3),
    Mutant("an agent's events take several ways at once", EventOrder, "_count", nothing(), "moves"),
]


# -- membership ------------------------------------------------------------------------------------------------


def accept_stale_records(original: Function) -> Function:
    def merge(self: Membership, encoded: bytes, now_s: float) -> Any:
        record = decode_record(encoded)
        known = self.get(record.node_id)
        if known is not None and record.node_id != self._own_id and record.version < known.version:
            self._remove(record.node_id, 0, now_s)
        return original(self, encoded, now_s)

    return merge


def ignore_tombstones(original: Function) -> Function:
    def merge(self: Membership, encoded: bytes, now_s: float) -> Any:
        self._tombstones.pop(decode_record(encoded).node_id, None)
        return original(self, encoded, now_s)

    return merge


def refute_nothing(original: Function) -> Function:
    def mark_dead(self: Membership, node_id: bytes, version: int, now_s: float) -> Any:
        return None if node_id == self._own_id else original(self, node_id, version, now_s)

    return mark_dead


MEMBERS = [
    Mutant(
        "stale records are accepted", Membership, "merge", accept_stale_records, "accuse,delay,dup,reorder,gossip-loss"
    ),
    Mutant("tombstones are ignored", Membership, "merge", ignore_tombstones),
    Mutant("a death is not refuted", Membership, "mark_dead", refute_nothing),
    Mutant("digests are not compared", Sync, "heartbeat", nothing(), seed=3),
    Mutant("nobody is ever out of reach", detector, "is_out_of_reach", nothing(False), "lives", seed=12),
    Mutant(
        "others are not asked about a suspect",
        detector.FailureDetector,
        "check",
        lambda original: bury_at_once,
        "gentle",
        seed=1,
    ),
]


def bury_at_once(self: detector.FailureDetector, node_id: bytes, now_s: float) -> None:
    """Declares a member dead as soon as one connection with it is down."""
    if self._state.membership.get(node_id) is not None:
        self._declare_dead(node_id, now_s)


# -- placement -------------------------------------------------------------------------------------------------


def lose_state(original: Function) -> Function:
    return lambda self, key, state: original(self, key, None)


def forget_held(original: Function) -> Function:
    def take_held(self: ActivationDirectory, resident: Any) -> list[Any]:
        original(self, resident)
        return []

    return take_held


def stay_closed(original: Function) -> Function:
    def turn(self: MigrationManager, resident: Any, move: Any) -> None:
        if move.calls:
            original(self, resident, move)
        else:
            move.toggle_at_s += 1.0

    return turn


AGENTS = [
    Mutant("agents are activated without a census", CensusTaker, "is_complete", nothing(True), "moves", seed=12),
    Mutant("claims are forgotten", Claims, "_claimed", nothing()),
    Mutant("a second activation does not give way", MigrationManager, "evict", nothing()),
    Mutant("held messages are forgotten", ActivationDirectory, "take_held", forget_held),
    Mutant("an agent's state is lost as it moves", MigrationManager, "packed", lose_state, "moves"),
    Mutant("an agent that drains holds what it waits for", Chains, "is_at", nothing(False), "moves", seed=9),
    Mutant("an agent that drains stays closed", MigrationManager, "_toggle_window", stay_closed, "moves", seed=4),
    Mutant("a node that leaves keeps its agents", MigrationManager, "leave", nothing(), "moves", seed=1),
    Mutant("what is said of an agent's place is not learned", LocationCache, "learn", nothing()),
    Mutant("an agent serves while its state arrives", Arrivals, "_arrived", nothing(), "moves"),
]

# -- the state store -------------------------------------------------------------------------------------------


def answer_at_once(original: Function) -> Function:
    async def commit(self: StateManager, activation: Any, *arguments: Any, **named: Any) -> None:
        self.touch(activation)

    return commit


def claim_nothing(original: Function) -> Function:
    async def claim(self: MemoryStore, keys: list[str]) -> list[Row]:
        return [self.data.rows.setdefault(key, Row(key, 1, None)) for key in keys]

    return claim


def misreport(outcome: Callable[[Any], bool]) -> Wrapper:
    """A commit counts as applied if ``outcome`` holds for its future."""

    def wrap(original: Function) -> Function:
        def committed(self: StateManager, snapshots: Any, sent_s: float, result: Any) -> None:
            if outcome(result):
                result = result.get_loop().create_future()
                result.set_result([True] * len(snapshots))
            original(self, snapshots, sent_s, result)

        return committed

    return wrap


take_all_for_kept = misreport(lambda result: result.exception() is None)
take_lost_answers_for_kept = misreport(lambda result: result.exception() is not None)


def know_no_outcome(original: Function) -> Function:
    async def kept(self: Deduplicator, activation: Any, identity: str) -> None:
        return None

    return kept


def answer_with_the_commit_before(original: Function) -> Function:
    def kept(self: StateManager, activation: Any, request: Any) -> None:
        if activation.request is not None:
            request.waiters += activation.request.waiters
        original(self, activation, request)

    return kept


STORE = [
    Mutant("calls are answered before their state is kept", StateManager, "commit", answer_at_once, "kept"),
    Mutant(
        "a commit keeps what came after its snapshot", StateManager, "_succeeded", answer_with_the_commit_before, "kept"
    ),
    Mutant("an activation does not claim its row", MemoryStore, "claim", claim_nothing, "kept-all"),
    Mutant("a refused write is taken for kept", StateManager, "_committed", take_all_for_kept, "kept-all"),
    Mutant("a lost answer is taken for kept", StateManager, "_committed", take_lost_answers_for_kept, "kept-all"),
    Mutant("nothing is checked after a freeze", StateManager, "is_fresh", nothing(True), "pause,slow-store", seed=4),
    Mutant("outcomes are not looked for", Deduplicator, "_lookup", know_no_outcome, "kept-lives", seed=11),
]

CAUSALITY = [
    Mutant("no message waits for its causes", CausalOrder, "_missing", nothing([]), "gentle,cascades"),
    Mutant("events in transit count as settled", CausalOrder, "_is_settled", nothing(True), "gentle,cascades"),
    Mutant("no trail is recorded", Activity, "sent", nothing(None), "gentle,cascades"),
    Mutant("events in transit keep nobody busy", Traffic, "_unfinished", nothing(()), "gentle,cascades", seed=3),
]

MUTANTS = [*LINKS, *MESSAGES, *MEMBERS, *AGENTS, *STORE, *CAUSALITY]


def hunt(name: str, seeds: Iterable[int]) -> Report | None:
    """The first run that detects the mutant; None if there is none."""
    [mutant] = [mutant for mutant in MUTANTS if mutant.name == name]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mutant.owner, mutant.function, mutant.wrap(getattr(mutant.owner, mutant.function)))
        for seed in seeds:
            report = World(Scenario(seed=seed, faults=faults_named(mutant.faults))).run()
            if report.violation is not None:
                return report
    return None
