"""The rules of a run. Each is checked as early as it can be broken: most after every transaction.

A rule is waived only where the manual allows the behaviour. A ``Waiver`` quotes that sentence, and a test finds it.
"""

from __future__ import annotations

import json
import logging
import sys
import traceback
from collections import Counter, defaultdict
from enum import Enum
from pathlib import Path

from autogen_core.exceptions import UndeliverableException

from tests.simulation.cluster.internals import MESSAGE, Kind, key_of, message_of
from zmqagents import DeliveryError
from zmqagents.errors import InvalidAnswerError, JobError, StoreError
from zmqagents.state.chunks import digests_in
from zmqagents.state.store import OUTCOMES_KEPT_S

TRANSIENT = (DeliveryError, StoreError, UndeliverableException)
"""What a request may raise during a fault."""
ROLLED_BACK = ("ledger", "shop")
"""The agent types whose jobs have ``per_agent=1``, and put their id into the state."""

DESPITE_LOST_WRITES = ("state differs from outcome", "two effects on ledger", "two effects on shop", "unhandled")
"""The starts of the rules that hold even if a failover can't be repaired."""
TURN_REFUSALS = (InvalidAnswerError, JobError)
"""What a turn then raises if its conversation has lost the request, or the turn, that it builds on."""


class PlannedError(Exception):
    """What the application raises on purpose."""


class Waiver(Enum):
    """A page of the manual, and its sentence."""

    CUT_OFF = "steps.md", "A step that is cut off runs again"
    TAKEN_FOR_LOST = (
        "delivery-guarantees.md",
        "Its agents fail over within 5 seconds, and its running jobs after 10.",
    )
    RESUMED = "steps.md", "A worker that was taken for lost, and resumes, may run its step once more"
    SILENT_IN_SPLIT = "delivery-guarantees.md", "if its worker is blocked, or can't renew its heartbeat in the store"
    WITHDRAWN = "delivery-guarantees.md", "Its running jobs are retried elsewhere without using an attempt"
    DRAIN_ENDED = "jobs.md", "It has `drain_timeout_s` to finish its step, and then moves without using an attempt."
    RETRIED = "jobs.md", "A job is overtaken when it waits, is retried or is [blocked]"
    UNNOTICED_SPLIT = "jobs.md", "In the seconds before a split is noticed, a job from another process may overtake"
    EVENT_RETRIED = "events.md", "Later events overtake it"
    EVENT_MOVED = "events.md", "If its host then stops or is lost, a later event that hasn't waited may overtake it."
    SET_AGAIN = "schedules.md", "An occurrence that is due, running or being retried is still delivered"
    STALE_READ = (
        "delivery-guarantees.md",
        "may see a state that the other side has replaced up to half a second earlier.",
    )
    STEP_ADDED = "steps.md", "If a deploy has put a new step before the point that the job had reached, the replay ends"
    REPLACED = "schedules.md", "A new reminder replaces the agent's reminder of the same `name`."
    CANCELLED_LATE = "steps.md", "If it fails, or the last step had already finished, `status().last_error` says so."
    COMPENSATED = "steps.md", "it may have compensated. The job is then a dead letter that names the step."
    LATE_REPEAT = "steps.md", "a step repeats a call after ten minutes"
    NOT_REPAIRED = "state-stores.md", "Writes are lost for good if their process has ended or can't be reached"


class Oracle(logging.Handler):
    def __init__(self, kernel):
        super().__init__()
        self._kernel = kernel
        self.violations = {}
        """The first example for each rule."""
        self.waived = Counter()
        self.progress_s = 0.0
        """When something last happened for the first time."""
        self.runs = Counter()
        self.excuses = {}
        """By process: why the steps that it has finished may run again."""
        self.messages = {}
        """By key: the durable messages in the store."""
        self.effects = defaultdict(list)
        """By agent: the ids in its stored state."""
        self.postponed = set()
        """The ids of the jobs that have lost their place in their agent's queue."""
        self.repeatable = {}
        """By id: why an item may have several effects."""
        self.resumable = set()
        """The ids of the failed jobs that an operator continues."""
        self.compensating = set()
        """The ids of the jobs that begin a step after an outage."""
        self.has_lost_writes = False
        """Whether a failover couldn't be repaired, for a reason that the manual names."""
        self._claims = Counter()
        """By the recipient and body of a stored event: how often a scheduler has taken it."""
        self._starters = {}
        """By key: the process that has started the message's latest attempt."""
        self._event_bodies = {}
        self._expected = []
        self._final_checks = []

    def check(self, holds, rule, example, *, unless=None):
        if holds:
            return
        if self.has_lost_writes and not rule.startswith(DESPITE_LOST_WRITES):
            unless = Waiver.NOT_REPAIRED
        if unless is not None:
            self.waived[f"{rule} ({unless.name})"] += 1
        elif rule not in self.violations:
            self.violations[rule] = example
            self._kernel.note(f"VIOLATION {rule}: {example}")

    def ran(self, what):
        """Count a piece of the application's work. Returns how often it has run now."""
        self.runs[what] += 1
        self._kernel.note(f"runs {what}")
        if self.runs[what] == 1:
            self.progress_s = self._kernel.now_s
        return self.runs[what]

    def has_moved(self, job_id):
        """Whether the current process was frozen or cut off, and another has taken the job over."""
        process = self._kernel.current
        writers = (self._starters.get(key) for key, one in self.messages.items() if job_id in _names_of(one))
        return process in self.excuses and any(writer not in (None, process) for writer in writers)

    def claims_of(self, agent, item_id):
        quoted = f'"{item_id}"'.encode()
        return sum(count for (key, body), count in self._claims.items() if key == str(agent) and quoted in body)

    def job(self, agent, job_id):
        return self.messages.get(key_of(str(agent), Kind.JOB, job_id))

    # -- what must hold at the end -----------------------------------------------------------------------------

    def at_end(self, check):
        self._final_checks.append(check)

    def expect_effect(self, agent, item_id, position=None):
        """``position`` is what the handler has responded: the length of the agent's list with this item."""
        self._expected.append((str(agent), item_id))

        def check():
            ids = self.effects[str(agent)]
            is_as_responded = item_id not in ids or ids.index(item_id) + 1 == position
            self.check(is_as_responded, "result differs from state", f"{item_id} at {position} in {agent}: {ids}")

        if position is not None:
            self.at_end(check)

    def expect_no_effect(self, agent, item_id):
        ids = self.effects
        self.at_end(lambda: self.check(item_id not in ids[str(agent)], "cancelled job has an effect", item_id))

    def expect_order(self, agent, item_ids, rule, waiver_for):
        """``waiver_for`` takes the ids of two items, and says why the first may be overtaken by the second."""

        def check():
            found = [one for one in self.effects[str(agent)] if one in item_ids]
            for position, item_id in enumerate(found):
                for other in found[:position]:
                    is_in_order = item_ids.index(other) <= item_ids.index(item_id)
                    self.check(is_in_order, rule, f"{agent}: {found}", unless=waiver_for(item_id, other))

        self.at_end(check)

    def open_work(self):
        """By rule: what has yet to happen."""
        pending = [one for one in self.messages.values() if one.is_pending]
        missing = [f"{item_id} in {agent}" for agent, item_id in self._expected if item_id not in self.effects[agent]]
        stored = [f"{one.label} {one.status} at {one.runner[:4].hex()}" for one in pending]
        return {"stored work never finishes": stored, "effect is lost": missing}

    def finish(self):
        for check in self._final_checks:
            check()
        for process in self._kernel.processes:
            for error in process.unhandled():
                self._unexpected(error)

    # -- after each transaction --------------------------------------------------------------------------------

    def committed(self, process, transaction):
        for key, _, record in transaction.writes:
            if key.startswith(MESSAGE.prefix):
                self._message_written(process, key, record)
        for change in transaction.changes:
            if change.value:
                self._state_written(change.key, _ids_in(change.value))
        for key, _, _ in transaction.writes:
            if (message := self.messages.get(key)) is not None and message.kind is Kind.JOB:
                self._check_atomic(message)

    def reload(self, rows, records):
        """The store has changed by more than one transaction of the application."""
        self.messages.clear()
        self.messages.update((record.key, message_of(record)) for record in records)
        self._event_bodies.update((key, one.body) for key, one in self.messages.items() if one.kind is Kind.EVENT)
        self.effects.clear()
        self.effects.update((key, _ids_in(value)) for key, _, value in rows if value)
        for message in self.messages.values():
            if message.kind is Kind.JOB:
                self._check_atomic(message)

    def _message_written(self, process, key, record):
        before = self.messages.pop(key, None)
        if record is None:
            return
        after = self.messages[key] = message_of(record)
        is_compensated = after.id in self.compensating and "may have compensated" in (after.error or "")
        waiver = Waiver.COMPENSATED if is_compensated else None
        self.check(not after.dead, f"dead letter: {after.kind.value}", f"{after.label}: {after.error}", unless=waiver)
        for warning in after.warnings:
            doubt = warning.subject.split()[0]
            waiver = Waiver.LATE_REPEAT if doubt == "EXPIRED_CALL" and self._kernel.now_s > OUTCOMES_KEPT_S else None
            self.check(False, f"warning: {doubt}", f"{after.label}: {warning.text}", unless=waiver)
        if after.kind is Kind.EVENT and record.body is not None:
            self._event_bodies[key] = record.body
        if after.kind is Kind.EVENT and before is not None and after.runner and after.starts > before.starts:
            self._claims[after.agent, self._event_bodies[key]] += 1
        if after.starts > (0 if before is None else before.starts):
            self._starters[key] = process
        has_failed = after.status == "failed" and not after.dead
        self.check(not has_failed or "BrokenError" in after.error, "job fails", f"{after.label}: {after.error}")
        if after.kind is Kind.JOB and before is not None:
            is_resumed = before.status == "failed" and before.id in self.resumable
            is_final = before.has_outcome and not is_resumed
            example = f"{after.label} was {before.status}, and is {after.status}"
            is_cleaning_up = after.status == before.status == "cancelled"
            self.check(not is_final or after == before or is_cleaning_up, "outcome changes", example)
            if after.is_pending and after.due_ms != before.due_ms:
                self.postponed.add(after.id)

    def _state_written(self, agent, ids):
        before, self.effects[agent] = self.effects[agent], ids
        self.check(ids[: len(before)] == before, "committed effect is undone", f"{agent}: {before}, then {ids}")
        for item_id in ids[len(before) :]:
            rule = f"two effects on {agent.partition('/')[0]}"
            self.check(ids.count(item_id) == 1, rule, f"{item_id} in {ids}", unless=self.repeatable.get(item_id))
            if (job := self.job(agent, item_id)) is not None:
                self._check_atomic(job)
            if agent.startswith("billing/"):
                self._check_outbox(agent.replace("billing/", "archive/"), item_id)

    def _check_atomic(self, job):
        if job.agent.startswith(ROLLED_BACK):
            has_effect = job.id in self.effects[job.agent]
            example = f"{job.label} is {job.status}, and its agent has {self.effects[job.agent]}"
            self.check(has_effect == (job.status == "succeeded"), "state differs from outcome", example)

    def _check_outbox(self, recipient, item_id):
        """The handler whose effect was just committed has published an event."""
        bodies = (self._event_bodies.get(key, b"") for key, one in self.messages.items() if one.agent == recipient)
        is_safe = item_id in self.effects[recipient] or any(f'"{item_id}"'.encode() in body for body in bodies)
        self.check(is_safe, "event of a committed handler is only in memory", item_id)

    # -- the log -----------------------------------------------------------------------------------------------

    def emit(self, record):
        if self._kernel.trace is not None and "INSECURE" not in record.msg:
            self._kernel.show(f"{record.levelname} {record.getMessage()}")
        if "has lost the state store" in record.msg:
            self.excuses[self._kernel.current] = Waiver.WITHDRAWN
        if "drain_timeout_s" in record.msg:
            self.excuses[self._kernel.current] = Waiver.DRAIN_ENDED
        self.check("no application yet" not in record.msg, "starting process drops input", record.msg)
        error = record.exc_info[1] if record.exc_info else None
        is_due_to_lost_writes = self.has_lost_writes and type(error) in TURN_REFUSALS
        if error is not None and not _is_expected(error) and not is_due_to_lost_writes:
            self._unexpected(error)

    def _unexpected(self, error):
        frames = traceback.extract_tb(error.__traceback__, limit=sys.maxsize)
        place = f" in {Path(frames[-1].filename).name}:{frames[-1].name}" if frames else ""
        self._kernel.show("".join(traceback.format_exception(error, limit=sys.maxsize)))
        self.check(False, f"unhandled {type(error).__name__}{place}", str(error))


def _ids_in(state):
    """The effects that a stored state lists. Only a long conversation is stored in chunks, and it lists none."""
    return [] if digests_in(state) else json.loads(state).get("ids", [])


def _names_of(job):
    """The job that continues a turn after an answer has the turn's id and an exclamation mark."""
    return job.id, job.id.removesuffix("!"), f"{job.agent}/{job.id}"


def _is_expected(error):
    members = getattr(error, "exceptions", None)
    return all(map(_is_expected, members)) if members else isinstance(error, (PlannedError, *TRANSIENT))
