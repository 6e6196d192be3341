"""Planted bugs in the durable layer, the passing on of work and a lender's sessions. The simulation has to find each.

A mutant replaces one function, and imitates a plausible mistake. One that no seed catches shows a gap in the stories,
the faults or the oracle. ``tools/simulate --mutant NAME`` plants one.
"""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from unittest.mock import patch

from msgspec.structs import replace

from tests.simulation.cluster.plan import SAVED, WORKFLOWS, Fault, Plan, Settings, Story, plan_of
from zmqagents import Job
from zmqagents.protocol.agents.activations import ActivationDirectory
from zmqagents.runtime.activations.rollback import Rollbacks
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.calls.server import RpcServer
from zmqagents.runtime.dispatch.dispatcher import Dispatcher
from zmqagents.runtime.dispatch.inbox import Receipts
from zmqagents.runtime.durable.attempt import attempt
from zmqagents.runtime.durable.attempt.executor import Executor
from zmqagents.runtime.durable.core import redo
from zmqagents.runtime.durable.core.transitions import CancelRequested, Interrupted, Resumed
from zmqagents.runtime.durable.events.owners import OwnerAudit
from zmqagents.runtime.durable.hosts.failovers import SessionChecks
from zmqagents.runtime.durable.hosts.heartbeats import Liveness
from zmqagents.runtime.durable.replay import operations, order, patches
from zmqagents.runtime.durable.replay.agent_state import AgentState
from zmqagents.runtime.durable.replay.effects import Effects
from zmqagents.runtime.durable.replay.journal import Journal
from zmqagents.runtime.durable.replay.scopes import Scope
from zmqagents.runtime.durable.replay.steps import StepRunner
from zmqagents.runtime.durable.replay.waits import WaitRunner
from zmqagents.runtime.durable.store import storage
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.limits.following import Follower, MessageKind
from zmqagents.runtime.limits.limiter import Limiter
from zmqagents.runtime.limits.pool import RedirectedError
from zmqagents.runtime.limits.sharing import WorkSharing
from zmqagents.state import lent, recovery
from zmqagents.state.records import Transaction

HUNTED_SEEDS = 60
BROKEN_HOST = [Plan(0, (Story("burst", "burst0", count=32, gap_s=0.05, work_s=0.1, has_broken_host=True),))]


@dataclass(frozen=True)
class Mutant:
    """``owner.function`` is replaced by the result of ``wrap``."""

    owner: object
    function: str
    wrap: Callable
    plans: Sequence[Plan] = ()
    """Those in which it is hunted."""
    rule: str = ""
    """One that it must break, if not any will do."""

    def plant(self):
        setattr(self.owner, self.function, self.wrap(getattr(self.owner, self.function)))


def seeds(story, fault, first=0):
    """A ``first`` seed that is known to catch the mutant saves the tests' time."""
    return [plan_of(seed, (story,), (fault,)) for seed in range(first, first + HUNTED_SEEDS)]


def saved(name):
    return [Plan.load(SAVED / f"{name}.json")]


def killed(workflow, aim):
    """A workflow of ``office.py``, and the end of all workers at this write."""
    [kind] = (kind for kind, variants in WORKFLOWS.items() if workflow in variants)
    return [Plan(0, (Story(kind, workflow, variant=workflow),), (Fault("kill_all", 0, for_s=1, aim=aim),))]


def saga(*moves):
    """Return plans with one saga and no fault. They differ in their timing."""
    return [Plan(seed, (Story("saga", "saga0", moves=moves),)) for seed in range(HUNTED_SEEDS)]


def two_lenders(fault, aim):
    """Return plans in which jobs go on at a second lender after this fault of the first."""
    settings = Settings(workers=1, engine="cluster", lenders=2)
    stories, faults = (Story("jobs", "jobs0", count=6, gap_s=0.2),), (Fault(fault, 0.3, for_s=6, aim=aim),)
    return [Plan(seed, stories, faults, settings) for seed in range(HUNTED_SEEDS)]


def overlook_session(is_overlooked):
    """The lender takes the stored number for a lower one, if it compares like this with the request's."""

    def wrap(original):
        def session_of(request, tables):
            session = original(request, tables)
            if request.number and is_overlooked(session.version, request.number):
                return session._replace(version=request.confirmed)
            return session

        return session_of

    return wrap


def replace_nothing(decide_patch):
    return lambda runner, name, _replaces: decide_patch(runner, name, ())


def returning(result):
    return lambda _original: lambda *_, **__: result


def resolving_to(result):
    async def replacement(*_, **__):
        return result

    return lambda _original: replacement


def commit_records_afterwards(original):
    async def commit(self, activation, *arguments, writes=(), **options):
        await original(self, activation, *arguments, **options)
        await self.store.transact([Transaction(tuple(writes))])

    return commit


def ignore_version(original):
    def replacement(old, new):
        write, written = original(old, new)
        return write._replace(expected=None), written

    return replacement


def keep_activation(_original):
    return lambda _attempt, activation: activation


def expire_nothing(original):
    return lambda self, store, records, _expired_ms: original(self, store, records, 0)


def skip_cleanup(original):
    return lambda event, job, *rest: original(event, replace(job, has_steps=False), *rest)


def drop_steps(original):
    def append(self, entry, body=b""):
        if entry.kind != "step":
            original(self, entry, body)

    return append


def drop_journal(original):
    return lambda event, job, *rest: original(event, replace(job, entries=0), *rest)


def commit_entry_afterwards(original):
    def commit(self, state, writes):
        async def one_by_one():
            await original(self, state, ())
            await original(self, state, writes)

        return asyncio.ensure_future(one_by_one())

    return commit


def draw_id(_original):
    async def once(_self, _name, _digest, perform, **_):
        await perform(identifier := operations.new_id())
        return identifier

    return once


def draw_name(original):
    return lambda self, step, recipient, _message, *rest: original(self, step, recipient, operations.new_id(), *rest)


def one_log_after_another(_original):
    return lambda logs: [write for log in logs for write in log]


def count_from_submission(original):
    def open_wait(self, entry, stored, deadline_of):
        return original(self, entry, stored, lambda _started_ms: deadline_of(self._journal.job.created_us // 1_000))

    return open_wait


def ignore_new_signals(original):
    return lambda self, _version: original(self, None)


def forget_tries(original):
    def try_until_end(self, scope, entry, function, policy, retrying, **options):
        return original(self, scope, entry, function, policy, retrying and replace(retrying, tries=0), **options)

    return try_until_end


def sort_by_start(original):
    def by_start(entries, **_):
        return sorted(entries, key=lambda entry: (entry.started_ms, entry.path))

    return patch.object(order, "sorted", by_start, create=True)(original)


def forget_user(original):
    return lambda self, queued, body: original(self, queued, replace(body, trace=None) if queued.starts else body)


def requeue_at_the_end(original):
    return lambda event, job, now_ms, jitter: original(event, replace(job, due_ms=now_ms), now_ms, jitter)


def run_before_moving(original):
    async def admit(self, handler, delivery, **options):
        try:
            await original(self, handler, delivery, **options)
        except RedirectedError as moved:
            if moved.to and not delivery.is_stored:
                await self._activate_and_invoke(agent_id(handler.key), handler, delivery)
            raise

    return admit


def forget_lost_callers(original):
    def callers_lost(self, calls):
        original(self, [call for call in calls if call is None or call.started])

    return callers_lost


def ignore_hops_of_events(original):
    return lambda self: None if self.kind is MessageKind.EVENTS else original(self)


def add_task_hop(original):
    async def awaited(future):
        return await future

    return lambda *arguments, **options: asyncio.ensure_future(awaited(original(*arguments, **options)))


MUTANTS = {
    "outcome_follows_state": Mutant(StateManager, "commit", commit_records_afterwards, seeds("jobs", "kill")),
    "swap_ignores_version": Mutant(storage, "replacement", ignore_version, seeds("jobs", "freeze", 2)),
    "failed_job_is_kept": Mutant(attempt.Attempt, "_roll_back", keep_activation, seeds("jobs", "kill")),
    "cut_off_call_is_kept": Mutant(Rollbacks, "undo", resolving_to(None), seeds("calls", "reset", 3)),
    "step_is_not_stored": Mutant(Journal, "append", drop_steps, seeds("saga", "kill")),
    "journal_is_not_read": Mutant(Journal, "load", resolving_to(None), seeds("saga", "kill")),
    "resume_drops_journal": Mutant(Resumed, "happen", drop_journal, seeds("repair", "kill")),
    "cancel_skips_cleanup": Mutant(CancelRequested, "happen", skip_cleanup, seeds("saga", "kill_all")),
    "outage_is_a_failure": Mutant(attempt, "outage_in", resolving_to(None), seeds("saga", "store_down", 25)),
    "heartbeat_never_expires": Mutant(Liveness, "_update", expire_nothing, seeds("jobs", "power_off", 3)),
    "split_is_not_noticed": Mutant(Liveness, "_publish_split", returning(None), seeds("turns", "isolate_client", 8)),
    "later_jobs_are_not_held_back": Mutant(Executor, "_hold_back", returning(None), seeds("jobs", "freeze", 24)),
    "receipts_are_not_read": Mutant(Receipts, "find", resolving_to(set()), seeds("events", "kill", 11)),
    "outbox_is_not_committed": Mutant(StateManager, "attach", returning(None), seeds("events", "kill")),
    "holders_are_not_asked": Mutant(OwnerAudit, "check", returning(None), saved("late_write_of_a_peer")),
    "each_process_repairs_alone": Mutant(SessionChecks, "ask_peers", resolving_to(True), seeds("saga", "failover", 22)),
    "logs_are_not_interleaved": Mutant(recovery, "in_order", one_log_after_another, saved("lossy_failover")),
    "entry_follows_state": Mutant(AgentState, "commit", commit_entry_afterwards, killed("order", "invoice")),
    "submit_is_not_journaled": Mutant(operations.JobOperations, "_once", draw_id, killed("window", "written")),
    "call_gets_a_random_id": Mutant(Scope, "new_call", draw_name, killed("call", "reserve")),
    "calls_are_not_recorded": Mutant(Effects, "store", returning(None), saga("quote"), "replay differs: path"),
    "deadline_counts_from_submission": Mutant(WaitRunner, "_open", count_from_submission, saga("sleep")),
    "lost_wake_up": Mutant(Journal, "_mailbox_guard", ignore_new_signals, saga("prompt", "prompt", "prompt")),
    "tries_are_forgotten": Mutant(StepRunner, "_try_until_end", forget_tries, saga("exhausted")),
    "replay_in_order_of_start": Mutant(order.Order, "__init__", sort_by_start, saga("ranking")),
    "user_is_lost_in_replay": Mutant(attempt.Attempt, "_delivery_of", forget_user, saga("sleep")),
    "interrupted_job_loses_place": Mutant(Interrupted, "happen", requeue_at_the_end, saved("interrupted_job")),
    "replaced_step_runs": Mutant(patches, "decide_patch", replace_nothing, seeds("revisions", "rollback", 2)),
    "redo_keeps_later_steps": Mutant(redo, "seen_by", returning(-1), seeds("revisions", "kill")),
    "moved_call_runs_twice": Mutant(Dispatcher, "_admit", run_before_moving, seeds("burst", "kill"), "call runs twice"),
    "queued_work_stays": Mutant(WorkSharing, "_wake", returning(None), seeds("burst", "kill"), "host idles"),
    "broken_host_keeps_its_work": Mutant(
        Limiter, "_leave_to_others", returning(None), BROKEN_HOST, "broken host keeps its work"
    ),
    "broken_host_runs_what_it_passes_on": Mutant(
        Dispatcher, "_admit", run_before_moving, BROKEN_HOST, "call runs twice"
    ),
    "abandoned_call_is_handed_back": Mutant(
        RpcServer,
        "callers_lost",
        forget_lost_callers,
        saved("worker_joins_after_a_caller_has_left"),
        "accepted call of a lost caller never runs",
    ),
    "events_move_without_end": Mutant(
        Follower,
        "obstacle",
        ignore_hops_of_events,
        saved("events_of_an_agent_that_moves_often"),
        "event with a healthy host is a dead letter",
    ),
    "calls_move_before_their_agent": Mutant(
        ActivationDirectory, "holds_stub", returning(False), saved("calls_outrun_their_agent"), "calls out of order"
    ),
    "retry_is_applied_again": Mutant(
        lent,
        "_session_of",
        overlook_session(operator.eq),
        two_lenders("lender_killed", " running "),
        "retried write is applied again",
    ),
    "abandoned_write_is_applied": Mutant(
        lent,
        "_session_of",
        overlook_session(operator.gt),
        two_lenders("lender_frozen", None),
        "abandoned write is applied",
    ),
}

CHANGES = {
    **MUTANTS,
    "task_hop": Mutant(storage.MessageStore, "submit", add_task_hop),
    "steps_are_not_listed": Mutant(Job, "steps", resolving_to([])),
}
"""All that can be planted. The last two break no rule: ``--compare`` must ignore the first, and report the second."""
