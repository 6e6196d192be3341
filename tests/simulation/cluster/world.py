"""One run of a plan, and the comparison with the same plan without its faults."""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections import defaultdict

from msgspec.structs import replace

from tests.simulation.cluster.days import Calendar
from tests.simulation.cluster.failovers import Failovers
from tests.simulation.cluster.faults import AIM_S, Injector
from tests.simulation.cluster.fleet import Fleet
from tests.simulation.cluster.incidents import Harm, Incidents
from tests.simulation.cluster.internals import (
    Kind,
    limit_scheduler,
    set_dormancy,
    set_mailbox_cache,
    set_node_ids,
    watch_queues,
)
from tests.simulation.cluster.kernel import Kernel
from tests.simulation.cluster.lent_file import Sessions
from tests.simulation.cluster.movers import Trips
from tests.simulation.cluster.network import Network
from tests.simulation.cluster.oracle import Oracle, Waiver
from tests.simulation.cluster.plan import Report
from tests.simulation.cluster.stateless import LOST, Queues
from tests.simulation.cluster.store import Database
from tests.simulation.cluster.stories import PLAYS
from tests.simulation.cluster.stories.user import Visitor

CLIENTS_START_S = 0.3
WARM_S = 1.0  # a plan's times count from here
STALL_S = 150.0
"""Without progress, after the last fault. By docs/jobs.md, a job that has seen two crashes may wait two minutes."""
MAX_CALLBACKS = 500_000  # about thirty times those of a usual run
SMALL_QUEUES = {"page_size": 2, "max_waiting_per_agent": 4, "max_in_flight_per_agent": 2}


def simulate(plan, trace=None):
    """Run the plan, and then without its faults. It leaves the interpreter unfit for other work; see ``runner.py``."""
    world = World(plan, trace).run()
    oracle, facts = world.oracle, world.facts()
    if plan.faults and not oracle.violations:
        world.kernel.show("-- the same without faults --")
        undisturbed = World(replace(plan, faults=()), trace).run()
        facts.update({f"without faults, {name}": value for name, value in undisturbed.facts().items()})
        for rule, example in undisturbed.oracle.violations.items():
            oracle.check(False, rule, f"without faults: {example}")
        for user, twin in zip(world.users, undisturbed.users, strict=True):
            waiver = None if user.races == twin.races else Waiver.RACE  # each story checks that its outcome is legal
            for name, seen in user.observations.items():
                expected = twin.observations.get(name)
                example = f"{user.story.id}: {seen} instead of {expected}"
                oracle.check(seen == expected, f"{name} differs from undisturbed run", example, unless=waiver)
    return Report(oracle.violations, oracle.waived, world.kernel.fingerprint.hexdigest(), world.kernel.now_s, facts)


class World:
    def __init__(self, plan, trace):
        settings = plan.settings
        self.plan = plan
        self.kernel = Kernel(plan.seed, trace)
        self.network = Network(self.kernel, settings.network_ms / 1_000)
        self.database = Database(self.kernel, settings.store_ms / 1_000)
        self.oracle = Oracle(self.kernel)
        self.sessions = Sessions(self.oracle)
        self.incidents = Incidents(self.kernel)
        self.oracle.may_withdraw = self.incidents.may_withdraw
        self.oracle.may_have_lacked_hosts = self.may_have_lacked_hosts
        self.fleet = Fleet(self)
        self.calendar = Calendar(self)
        self.queues = Queues(self)
        self.trips = Trips(self.kernel)
        self.users = []
        self.unfinished = dict.fromkeys(story.id for story in plan.stories)
        """The stories and graceful stops that have yet to end."""
        self.returned = defaultdict(dict)
        """By job and name: what each step or wait has first returned."""
        self.finished = defaultdict(list)
        """By step: a ``StepRun`` for each time that its function has returned."""
        self.on_step_end = []
        """Called with the process in which a step's function has just returned."""
        self.reached_s = {}
        """By job and name: when a handler first reached each move or wait."""
        self.endless = set()
        """The ids of the jobs whose handlers run until they are cancelled."""
        self.applied = {}
        """By idempotency key: the effects of ``office.py`` on the outside world."""
        self.editions = defaultdict(int)
        """By job id: how often an operator has asked for another summary."""
        self._calm_s = WARM_S + max((fault.at_s + AIM_S for fault in plan.faults), default=0)
        self.failovers = Failovers(self)
        self.database.on_commit.append(self.failovers.committed)
        logging.root.handlers = [self.oracle]
        logging.getLogger("zmqagents").setLevel(logging.INFO)
        limit_scheduler(**(SMALL_QUEUES if settings.small_queues else {}))
        set_dormancy(is_eager=settings.dormancy)
        set_mailbox_cache(is_eager=settings.cached_mailboxes)
        set_node_ids(are_ordered=settings.ordered_ids)
        watch_queues(self.queues.waiting, self.trips.waiting)
        ids = self.kernel.random("ids of subscriptions")  # AutoGen draws them from the operating system
        uuid.uuid4 = lambda: uuid.UUID(int=ids.getrandbits(128), version=4)

    @property
    def is_calm(self):
        """Whether all faults have ended, except those that never do."""
        return self.kernel.now_s >= self._calm_s

    def is_unhindered(self, story_id):
        """Whether no fault, limit or other story can delay this story's jobs."""
        [key] = (one.key for one in self.plan.stories if one.id == story_id)
        is_alone = sum(one.key == key for one in self.plan.stories) == 1
        return is_alone and not self.plan.faults and not self.plan.settings.limit

    def may_have_lacked_hosts(self):
        """Whether no worker has been within reach throughout the run."""
        first_workers = self.kernel.processes[: self.plan.settings.workers]
        return all(self.incidents.between(LOST, 0, process=one) for one in first_workers)

    def disturb_for(self, duration_s):
        self.oracle.longest_fault_s = max(self.oracle.longest_fault_s, duration_s)
        self._calm_s = max(self._calm_s, self.kernel.now_s + duration_s)

    def run(self):
        kernel, oracle = self.kernel, self.oracle
        self.fleet.start()
        first, *others = self.fleet.clients
        kernel.at(CLIENTS_START_S, first.process.spawn, self._play_all(first))
        for client in others:
            kernel.at(CLIENTS_START_S, client.process.spawn, self.fleet.start_client(client))
        injector = Injector(self)
        for fault in self.plan.faults:
            kernel.at(WARM_S + fault.at_s, injector.arm, fault)
        self._run_until_done_or_stalled()
        oracle.check(kernel.callbacks < MAX_CALLBACKS, "spins", f"{kernel.callbacks} callbacks in {kernel.now_s:.0f} s")
        if not self.incidents.between(Harm.NO_STORE | Harm.SLOW_STORE, 0):
            oracle.check(not self.database.reconnected, "healthy store times out", ", ".join(self.database.reconnected))
            oracle.check(not (failed := self.sessions.with_failures()), "healthy lender fails", ", ".join(failed))
        for rule, examples in self._open_work().items():
            oracle.check(False, rule, ", ".join(examples))
            if rule in oracle.violations:  # the others usually follow from it
                break
        for user in self.users:
            user.observations["effects"] = self._effects_of(user)
        oracle.finish()
        return self

    def facts(self):
        """Return the results, states and effects of the finished run by name, for ``comparison.py``."""
        facts = defaultdict(list)
        for user in self.users:
            facts.update(
                {f"{name} of {user.story.id}": seen for name, seen in (user.observations | user.races).items()}
            )
        for agent, ids in self.oracle.effects.items():
            for one in ids:
                if "@" not in one:  # the id of an occurrence contains its time
                    facts[f"state of {agent} for {one.partition('.')[0]}"].append(one)
        story_ids = {story.id for story in self.plan.stories}
        for job in (self.oracle.purged | self.oracle.messages).values():
            if job.kind is Kind.JOB and job.id.partition(".")[0] in story_ids:  # other ids are random
                facts[f"outcome of {job.agent}/{job.id}"] = job.status, job.failures
        for label, runs in self.finished.items():
            if label.split()[0].rpartition("/")[2].partition(".")[0] in story_ids:
                facts[f"step {label}"] = f"{self.oracle.runs[label]} begun, {len(runs)} finished"
        return {name: str(value) for name, value in facts.items()}

    def _run_until_done_or_stalled(self):
        until_s = 0
        while until_s < max(self._calm_s, self.oracle.progress_s) + STALL_S and self.kernel.callbacks < MAX_CALLBACKS:
            until_s += 1
            self.kernel.run(until_s, MAX_CALLBACKS)
            self.failovers.clear_up(idle_s=until_s - max(self._calm_s, self.oracle.progress_s))
            if self.is_calm and self.unfinished.keys() <= self.calendar.awaited.keys() and not self._open_work():
                if not self.unfinished:
                    return
                if not self.fleet.has_events_in_memory:  # or a back-off of seconds would outlast its receipt
                    self.calendar.advance()

    def _open_work(self):
        by_rule = {
            **self.oracle.open_work(),
            "request never ends": [name for name in self.unfinished if name not in self.calendar.awaited],
            "expired record is never purged": self.calendar.overdue(),
        }
        return {rule: examples for rule, examples in by_rule.items() if examples}

    def _effects_of(self, user):
        """Return the effects to compare. Those of schedules and cancelled jobs vary, so their stories check them."""
        story = user.story
        if (
            story.kind == "schedule"
            or story.variant == "seat"
            or (story.kind == "saga" and user.races.get("cancelled"))
        ):
            return []
        effects = ((agent, one) for agent, ids in self.oracle.effects.items() for one in ids)
        return sorted({(agent, one) for agent, one in effects if one.partition(".")[0] == story.id})

    async def _play_all(self, client):
        await self.fleet.start_client(client)
        self.users = [Visitor(self, story) for story in self.plan.stories]
        await asyncio.gather(*map(self._play, self.users))

    async def _play(self, user):
        story = user.story
        await asyncio.sleep(WARM_S + story.at_s - self.kernel.now_s)
        try:
            await PLAYS[story.kind](user)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - none is expected
            self.oracle.check(False, f"{story.kind} raises {type(error).__name__}", f"{story.id}: {error}")
        user.note("is done")
        self.oracle.progress_s = self.kernel.now_s
        del self.unfinished[story.id]
