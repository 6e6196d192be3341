"""A job that is disturbed has the effects of an undisturbed run, or is blocked with a prefix of them.

One without varying values is not blocked, unless the rule of replay names it: see ``permitted_stops``. Work may be
repeated if it was cut off, or if no finished step had followed it when the attempt failed: see ``Trial._repeats``.
``excuse_for`` has the other exceptions, which ``--hypothesis-show-statistics`` counts.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field
from itertools import chain, count
from typing import NamedTuple
from unittest import mock

import pytest
from autogen_core import AgentId, TypeSubscription
from hypothesis import HealthCheck, Phase, event, example, given, note, settings
from hypothesis import strategies as st

from tests.support import effort
from tests.support.clusters import within
from tests.support.internals import lifecycle_of
from tests.support.sampling import reduced
from tests.support.timeouts import DEADLINE_S
from tests.twins.clock import run_in_virtual_time
from tests.twins.records import MemoryRecordStore, RecordData
from tests.unit.runtime.durable.steps import programs
from tests.unit.runtime.durable.steps.programs import (
    CALLEE,
    CHILD,
    COLLECTOR,
    LISTENER,
    NEWS,
    REMINDED,
    World,
    patiently,
)
from tests.unit.runtime.wired import wired_cluster
from zmqagents import JobBlockedError, JobFailedError, RemoteCallError, Retry
from zmqagents.runtime.dispatch import ordering
from zmqagents.runtime.durable import introspection
from zmqagents.runtime.durable.attempt.handler import AttemptHandler
from zmqagents.runtime.durable.replay import control
from zmqagents.runtime.durable.replay.comparison import Comparison
from zmqagents.runtime.durable.replay.effects import Effects
from zmqagents.runtime.serialization.state import decode_state

CLERK = AgentId("clerk", "1")
RETRY = Retry(attempts=99, on=(programs.RefusedError, programs.RefundedError), backoff_s=0.002, max_backoff_s=0.002)
OUTAGE_S = 0.02
POLL_S = 0.5
SUSPENSION = ("sleep", programs.LONG_S)
STEP = ("step", 0)
TWO_CALLS = ("two calls", 0.004)
FAULTS = ["kill", "kill", "handover", "restart", "outage", "lost answer"]


class Conditions(NamedTuple):
    """By default, nothing disturbs the job."""

    is_exclusive: bool
    faults: tuple = ()
    """Each with the number of the event at which it happens: a host writes, a step begins, or a node ends."""
    neighbour_at: int | None = None
    suspends: bool = False
    always_replay: bool = False
    drain_s: float = 30
    store_delay_s: float = 0
    is_callee_apart: bool = False


conditions = st.builds(
    Conditions,
    is_exclusive=st.booleans(),
    faults=st.lists(st.tuples(st.sampled_from(range(1, 25)), st.sampled_from(FAULTS)), max_size=2).map(tuple),
    neighbour_at=st.none() | st.sampled_from(range(1, 16)),
    suspends=st.sampled_from([True, True, False]),
    always_replay=st.sampled_from([False, False, True]),
    drain_s=st.sampled_from([30, 0.002]),
    store_delay_s=st.sampled_from([0, 0.001]),
    is_callee_apart=st.booleans(),
)


@dataclass
class Ending:
    world: World
    warnings: tuple = ()
    difference: str | None = None
    """Why the job is blocked."""
    outcome: dict = field(default_factory=dict)
    """By subject, the effects. Each is a line that begins with its place."""
    repeats: Counter = field(default_factory=Counter)
    """By place: how many further effects it may have."""
    violations: list = field(default_factory=list)
    result: str = ""
    was_cut_off_while_exposed: bool = False

    @property
    def is_stuck(self):
        """A job that is suspended beside ``asyncio.sleep`` only gets a warning, and may never end."""
        return bool(self.difference or self.warnings)


class ReportingStore(MemoryRecordStore):
    """Makes an event of the moments before and after each write of a job."""

    on_event = bool

    async def transact(self, transactions):
        is_of_job = any(write.key.startswith("message/") for one in transactions for write in one.writes)
        report = self.on_event if is_of_job else bool
        report()
        applied = await super().transact(transactions)
        report()
        return applied


class Trial:
    """One run of a program."""

    def __init__(self, cluster, world, conditions):
        self.cluster, self.world, self.conditions = cluster, world, conditions
        self.data = RecordData()
        self.data.delay_s = conditions.store_delay_s
        self.stores = {}
        """By host, until it is killed or stopped."""
        self.killed_stores, self.disturbances = [], []
        self.cut_off = []
        """The hosts that may have cut off a step."""
        self.neighbour = None
        self.is_open_to_faults = False
        world.on_event = self.disturb
        self._events, self._outside = count(1), contextvars.copy_context()

    async def start_host(self):
        store, conditions = ReportingStore(self.data), self.conditions
        store.on_event = self.disturb
        host = self.cluster.make(
            state=store, drain_timeout_s=conditions.drain_s, always_replay=conditions.always_replay
        )
        clerk = programs.SoleClerk if conditions.is_exclusive else programs.Clerk
        await clerk.register(host, CLERK.type, clerk)
        if not conditions.is_callee_apart:
            await programs.Ledger.register(host, CALLEE.type, programs.Ledger)
        self.stores[host] = store
        await host.start()

    # -- disturbances

    def _spawn(self, work):
        return self._outside.run(asyncio.ensure_future, work)

    def disturb(self):
        if not self.is_open_to_faults:
            return
        number, host = next(self._events), self.world.host
        if number == self.conditions.neighbour_at:
            self.neighbour = self._spawn(patiently(self.world.caller.submit, "neighbour", CLERK, job_id="neighbour"))
        fault = dict(self.conditions.faults).get(number)
        if fault is not None and host in self.stores and all(one.done() for one in self.disturbances):
            self.disturbances.append(self._spawn(getattr(self, "_" + fault.replace(" ", "_"))(host)))

    def _kill(self, host):
        self.world.dead.append(host)
        self.cut_off.append(host)
        self.killed_stores.append(store := self.stores.pop(host))
        store.data = RecordData()
        store.data.is_away = True
        self.cluster.kill(host)
        return self.start_host()

    async def _handover(self, host):
        await self.start_host()
        await self._stop(host)

    async def _restart(self, host):
        await self._stop(host)
        await self.start_host()

    async def _stop(self, host):
        del self.stores[host]
        if self.conditions.drain_s < 1:
            self.cut_off.append(host)
        await host.stop()

    def _outage(self, host):
        return self._fail_store(host, is_away=True)

    def _lost_answer(self, host):
        return self._fail_store(host, lost_answers=1)

    def _fail_store(self, host, **faults):
        """Only for this host. It ends the activations whose commits fail, and so their steps."""

        async def recover():
            await asyncio.sleep(OUTAGE_S)
            store.data = self.data

        self.cut_off.append(host)
        store, store.data = self.stores[host], RecordData()
        vars(store.data).update(vars(self.data), **faults)
        return recover()

    # -- the run

    async def run(self):
        world = self.world
        apart = [programs.Ledger] if self.conditions.is_callee_apart else []
        others = programs.Collector, programs.Listener, programs.Market
        world.caller = await self.cluster.host(*others, *apart, state=MemoryRecordStore(self.data))
        await world.caller.add_subscription(TypeSubscription(NEWS.type, LISTENER.type))
        await self.start_host()
        collector = await world.caller.submit("start", COLLECTOR, job_id="collector")
        self.is_open_to_faults = True
        try:
            job = await patiently(world.caller.submit, "job", CLERK, job_id="job", retry=RETRY)
            return await within(self._ending_of(job, collector), 120)
        finally:
            for task in world.tasks:
                task.cancel()
            for host, store in zip(world.dead, self.killed_stores, strict=True):
                store.data.is_away = False
                await lifecycle_of(host).stop_quickly(0)

    async def _ending_of(self, job, collector):
        world, ending = self.world, Ending(self.world)
        result = asyncio.ensure_future(result_of(job))
        world.tasks.append(result)
        await self._until_end(job, result, ending)
        self.is_open_to_faults = False
        await asyncio.gather(*self.disturbances)
        if self.neighbour is not None:
            await (neighbour := await self.neighbour).result()
            ending.violations += [f"the neighbour has a warning: {one}" for one in (await neighbour.status()).warnings]
        if ending.is_stuck:  # a new host replays it, and may get further
            await self._until_end(job, result, ending)
        ending.result = result.result() if result.done() else ""
        ending.was_cut_off_while_exposed = any(host in self.cut_off for host in world.exposed_hosts)
        async for child in world.caller.jobs(CHILD):  # after an outage, any of them may still be waiting for a retry
            await child.result()
        await self._until_delivered(patience_s=POLL_S if ending.is_stuck else 30)
        await collector.signal("end")
        state = self._stored(CLERK)
        lines = {
            "result": [ending.result] if result.done() else [],
            "drawn": state.get("drawn", []),
            "notes": state.get("notes", []),
            "steps": [f"{place} {runs[-1].value}" for place, runs in world.executions.items()],
            "children": self._lines_of(CHILD),
            "signals": (await collector.result()).splitlines(),
            "calls": self._lines_of(CALLEE),
            "quotes": world.quotes,
            "events": self._lines_of(LISTENER),
            "reminders": self._lines_of(REMINDED),
        }
        ending.violations += self._violations(lines["drawn"], lines["notes"])
        ending.repeats = self._repeats()
        if ending.is_stuck:  # its last readings are those that it must not act on
            for line in sorted(chain(*lines.values()), key=lambda line: not ending.repeats[place_of(line)]):
                world.numbers.update(programs.READING.findall(line))
        ending.outcome = {
            subject: sorted(world.without_numbers(one) for one in found if not one.startswith("neighbour"))
            for subject, found in lines.items()
        }
        return ending

    async def _until_end(self, job, result, ending):
        while True:
            await asyncio.wait([result], timeout=POLL_S)
            status = await patiently(job.status)
            ending.warnings = status.warnings
            ending.difference = status.difference if status.state == "queued" and status.due is None else None
            if result.done() or ending.is_stuck:
                return

    async def _until_delivered(self, patience_s):
        """Wait for the events and reminders, and a little longer for any repeats. The caller reports lost ones."""
        for _ in range(int(patience_s / POLL_S) if self.world.posted else 0):
            await asyncio.sleep(POLL_S)
            if self.world.posted <= set(map(place_of, self._lines_of(LISTENER) + self._lines_of(REMINDED))):
                return

    def _repeats(self):
        repeats = Counter()
        for place, attempts in self.world.senders.items():
            repeats[place] = sum(one.has_failed or one.agent.runtime in self.cut_off for one in attempts)
        for place, runs in self.world.executions.items():  # another commit may have stored a cut-off step's change
            repeats[place] = len(runs) - 1
        return repeats

    def _lines_of(self, agent):
        return self._stored(agent).get("lines", [])

    def _stored(self, agent):
        row = self.data.rows.get(str(agent))
        return {} if row is None or row.value is None else decode_state(row.value)

    def _violations(self, drawn, notes):
        world = self.world
        yield from world.violations
        yield from (f"step {place} has run again after the handler had seen its outcome" for place in world.repeated)
        for place, runs in world.executions.items():
            if any(one.runtime not in self.cut_off for one in runs[:-1]):
                yield f"step {place} has run again although nothing had cut it off"
        for number, place in enumerate(drawn):
            if world.numbers.get(place, str(number)) != str(number):
                yield f"{place} has got the number {world.numbers[place]}, but the agent has it as {number}"
        of_neighbour = sorted(note.partition(" ")[0] for note in notes if note.startswith("neighbour"))
        if of_neighbour != (["neighbour", "neighbour.0", "neighbour.2"] if self.neighbour else []):
            yield f"the neighbour has left the notes {of_neighbour}"


def place_of(line):
    return line.partition(" ")[0]


async def result_of(job):
    while True:
        try:
            return await patiently(job.result)
        except JobBlockedError:  # another replay may get further
            await asyncio.sleep(POLL_S)
        except (RemoteCallError, JobFailedError, RuntimeError) as error:
            return repr(error)


def run(program, conditions, decided=None):
    async def in_cluster():
        async with wired_cluster() as cluster:
            return await Trial(cluster, programs.worlds[-1], conditions).run()

    programs.worlds[:] = [World(program, decided)]
    with nullcontext() if conditions.suspends else mock.patch.object(AttemptHandler, "suspend", return_value=False):
        return run_in_virtual_time(in_cluster())


def excuse_for(ending, program):
    """Why this job may have other effects; None if it may not."""
    if "would also commit this attempt's changes" in ending.result and "change " in repr(program):
        return "a step with commit=True has refused to commit another change"
    if ending.was_cut_off_while_exposed:
        return "careless code was cut off before the journal had its outcome"
    return None


def permitted_stops(ending):
    """Words of the differences that may block a job without varying values."""
    if ending.world.has_cleaned_up:  # a retry can't tell a ``finally`` block from a compensation
        yield from ("may have compensated", "followed a failure, and may have undone")


def deviations(ending, undisturbed):
    """The effects that a run has too often, and those that it lacks although the handler has got past them."""
    for subject, expected in undisturbed.outcome.items():
        found = ending.outcome[subject]
        extra = list((Counter(found) - Counter(expected)).elements())
        for place, times in Counter(map(place_of, extra)).items():
            if times > ending.repeats[place]:
                yield f"{subject}: {place} is too often in {found}, and not in {expected}"
        for line in Counter(expected) - Counter(found):
            if is_due(ending, subject, place_of(line)):
                yield f"{subject}: {line!r} is not in {found}"


def is_due(ending, subject, place):
    if subject == "quotes":  # a call that loses its race may never arrive
        return False
    if not ending.is_stuck:
        return True
    # A replay goes on while it holds a new event back. Changes of the state outside steps may be rolled back.
    is_passed = place in ending.world.observed and subject not in ("events", "notes")
    return is_passed and place not in map(place_of, ending.outcome[subject])


def assert_undisturbed(ending, program, conditions):
    """Assert that the run has the effects of an undisturbed one, or a prefix of them if it is blocked."""
    assert not ending.violations, ending.violations
    if excuse := excuse_for(ending, program):
        event(excuse)
        return
    world, found = ending.world, []
    # A blocked job has acted on the values of an earlier attempt.
    ways = [*world.earlier_branches, world.branches] if ending.is_stuck else [world.branches]
    for branches in (way for number, way in enumerate(ways) if way not in ways[:number]):
        undisturbed = run(program, Conditions(conditions.is_exclusive), branches)
        assert not undisturbed.violations
        assert not undisturbed.is_stuck
        found.append(list(deviations(ending, undisturbed)))
        if not found[-1]:
            break
    assert not (closest := min(found, key=len)), (closest, ending.difference)


def check_careful(program, conditions):
    ending = run(program, conditions)
    assert not ending.warnings
    if ending.difference:
        assert any(words in ending.difference for words in permitted_stops(ending)), ending.difference
    assert_undisturbed(ending, program, conditions)
    return ending


def check_careless(program, conditions):
    ending = run(program, conditions)
    assert not ending.warnings or repr(("asyncio timer", False)) in repr(program)
    assert_undisturbed(ending, program, conditions)
    return ending


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch):
    monkeypatch.setattr(ordering, "PAUSE_S", 0)
    monkeypatch.setattr(ordering, "STAGGER_S", 0)
    monkeypatch.setattr(control, "MAX_PAUSE_S", programs.TIMER_S / 2)  # else a job would await its timeout in memory
    monkeypatch.setattr(introspection, "SCAN_S", control.SUSPEND_AFTER_S / 2)


SEARCH_S = (40 if effort.thorough else 10) * DEADLINE_S
searching = settings(
    max_examples=600 if effort.thorough else reduced(35, to=10),
    suppress_health_check=list(HealthCheck),
    phases=(Phase.explicit, Phase.generate),  # a failure depends on timing, so shrinking it would only take long
)


@pytest.mark.slow
@pytest.mark.timeout(SEARCH_S)
@searching
@given(programs.careful_programs, conditions)
@example([TWO_CALLS], Conditions(is_exclusive=False, faults=((5, "outage"),), store_delay_s=0.001))
@example([("finally", SUSPENSION, ("child",)), ("signal",), SUSPENSION], Conditions(is_exclusive=True, suspends=True))
@example([("finally", ("sequence", [("flaky",), ("child",)]), ("child",))], Conditions(is_exclusive=False))
@example(
    [("finally", ("finally", ("sequence", [("flaky",), ("signal",)]), ("signal",)), ("step", 0)), SUSPENSION],
    Conditions(is_exclusive=False, suspends=True),
)
@example([("compensate", True)], Conditions(is_exclusive=False))
@example(
    [("each", ("finally", ("finally", ("flaky",), ("concurrent calls", 0.045)), ("step", 0)))],
    Conditions(is_exclusive=True, store_delay_s=0.001, is_callee_apart=True),
)
@example(
    [("finally", ("finally", ("each", ("signal",)), ("two calls", 0)), ("refused draw",))],
    Conditions(
        is_exclusive=False, faults=((2, "handover"), (4, "handover")), neighbour_at=4, suspends=True, drain_s=0.002
    ),
)
@example(
    [("batch", (0, 1), [("child",)], [SUSPENSION, ("step", 0.004)])],
    Conditions(is_exclusive=True, faults=((6, "outage"), (19, "outage")), neighbour_at=1, suspends=True, drain_s=0.002),
)
@example([("change in step", 0), SUSPENSION], Conditions(is_exclusive=True, suspends=True))
@example([("change in step", 0)], Conditions(is_exclusive=False, faults=((5, "outage"),)))
@example(
    [("change in step", 0.045)],
    Conditions(is_exclusive=False, faults=((12, "outage"),), neighbour_at=7, always_replay=True),
)
@example([("call outside",), SUSPENSION], Conditions(is_exclusive=True, suspends=True))
@example([("batch", (1,), [("child",)], [("child",)])], Conditions(is_exclusive=True))
@example([("concurrent calls", 0.004)], Conditions(is_exclusive=True, faults=((5, "kill"),), is_callee_apart=True))
@example([("each", ("change in step", 0.045))], Conditions(is_exclusive=False, always_replay=True))
@example(
    [("gather", [("call outside",), ("step", 0.004)]), SUSPENSION],
    Conditions(
        is_exclusive=True, neighbour_at=6, suspends=True, always_replay=True, store_delay_s=0.001, is_callee_apart=True
    ),
)
def test_job_without_varying_values_ends_as_if_undisturbed(program, conditions):
    note(f"{program=}, {conditions=}")
    event("it is blocked", check_careful(program, conditions).is_stuck)


@pytest.mark.slow
@pytest.mark.timeout(SEARCH_S)
@searching
@given(programs.careless_programs, conditions)
@example([("change outside",), SUSPENSION], Conditions(is_exclusive=False, suspends=True))
@example([("varying loop", (1, 0), STEP)], Conditions(is_exclusive=False, always_replay=True))
@example(
    [
        ("loop", ("refused draw",)),
        ("finally outside", ("awaited child", False), ("call outside",)),
        ("loop", ("refused draw",)),
    ],
    Conditions(is_exclusive=False, faults=((7, "handover"),), suspends=True, is_callee_apart=True),
)
@example(
    [("gather", [("flaky",), ("each", ("nested", [("signal",), ("draw",), ("step", 0.004)]))])],
    Conditions(is_exclusive=False, faults=((15, "handover"),), neighbour_at=10, drain_s=0.002, store_delay_s=0.001),
)
@example([("finally outside", SUSPENSION, ("change outside",))], Conditions(is_exclusive=False, suspends=True))
@example(
    [("gather", [("varying branch", ("call outside",), STEP), SUSPENSION])],
    Conditions(is_exclusive=True, suspends=True),
)
def test_careless_job_ends_as_if_undisturbed_or_is_blocked_with_a_prefix_of_the_effects(program, conditions):
    note(f"{program=}, {conditions=}")
    event("it is blocked", check_careless(program, conditions).is_stuck)


async def accept(*_, **__):
    return True


@pytest.mark.parametrize(
    ("owner", "name", "replacement", "check", "node"),
    [
        (Comparison, "is_catching_up", lambda *_: False, check_careless, ("varying branch", STEP, STEP)),
        (Comparison, "_has_same_arguments", accept, check_careless, ("read outside", "clock", STEP)),
        (Comparison, "_has_same_arguments", accept, check_careless, ("varying loop", (1, 2), STEP)),
        (Effects, "store", lambda _: None, check_careful, ("call outside",)),
        (Effects, "store", lambda _: None, check_careful, ("reminder",)),
        (Effects, "store", lambda _: None, check_careful, ("raced calls",)),
    ],
    ids=["gate", "arguments", "items", "call", "reminder", "race"],
)
def test_property_fails_without_a_part_of_the_rule(monkeypatch, owner, name, replacement, check, node):
    program, conditions = [node, SUSPENSION, STEP], Conditions(is_exclusive=True, suspends=True)
    check(program, conditions)
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(AssertionError):
        check(program, conditions)


def kills(program, conditions, end, start=1):
    """The endings of a program whose host is killed at each of these events."""
    return (run(program, conditions._replace(faults=((at, "kill"),))) for at in range(start, end))


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_step_commits_with_its_state_wherever_the_host_is_killed(is_exclusive):
    for ending in kills([("gather", [("draw",), ("draw",)])], Conditions(is_exclusive, store_delay_s=0.001), 10):
        assert (ending.outcome["drawn"], ending.violations, ending.is_stuck) == (["job.0.0", "job.0.1"], [], False)


@pytest.mark.parametrize(
    ("node", "subject"), [(("child",), "children"), (("signal",), "signals"), (("call", 0.004), "calls")]
)
def test_effect_without_an_id_happens_once_wherever_the_host_is_killed(node, subject):
    for ending in kills([node], Conditions(is_exclusive=False, is_callee_apart=True), 7):
        assert (ending.outcome[subject].count("job.0 start"), ending.is_stuck) == (1, False)


@pytest.mark.parametrize(("node", "calls"), [(TWO_CALLS, 2), (("each", TWO_CALLS), 4), (("nested", [TWO_CALLS]), 2)])
def test_step_that_is_killed_after_repeating_a_message_applies_each_call_once(node, calls):
    apart = Conditions(is_exclusive=False, is_callee_apart=True)
    for ending in kills([node], apart, 12):
        assert (len(ending.outcome["calls"]), ending.is_stuck) == (calls, False)
        assert_undisturbed(ending, [node], apart)


def test_last_change_is_made_once_if_a_neighbour_commits_and_the_host_is_killed():
    beside = Conditions(is_exclusive=False, neighbour_at=5, suspends=True, store_delay_s=0.001)
    for ending in kills([("timeout", 0.004)], beside, 20, start=12):
        assert (ending.outcome["notes"], ending.is_stuck) == (["job start"], False)


def test_change_of_a_step_outlasts_an_outage_while_the_job_waits():
    faulty = Conditions(is_exclusive=False, faults=((7, "outage"),), neighbour_at=3, suspends=True, store_delay_s=0.001)
    ending = run([("change in step", 0), SUSPENSION], faulty)
    assert (ending.outcome["notes"], ending.is_stuck) == (["job start", "job.0 start"], False)
