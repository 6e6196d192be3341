"""Whole runtimes run jobs in virtual time, on the twins of the transport and the store, under random faults.

Invariants:

1. Every accepted job finishes once the faults have ended.
2. After every transaction, an agent's persisted state holds exactly its jobs that have succeeded, each once.
3. A finished job never changes.
4. A handler runs only after the store has counted its attempt.
5. A job that kills its process does so at most three times, and no job is given up before its third crash.
6. An agent's jobs take effect in the order of their submission (``BacklogRun``).
7. A step or a wait that has returned gives every later attempt the same value, without running again (``StepRun``).
8. A conversation takes each turn once and in order, and an approval outlives its host (``ConversationRun``).

The seed also chooses how many records the scheduler reads at a time.
"""

from __future__ import annotations

import asyncio
import json
import math
import random
import selectors
import time
from collections import Counter
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import count, islice
from types import MappingProxyType, SimpleNamespace
from unittest import mock

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from autogen_core.exceptions import UndeliverableException

from tests.integration.clusters import Cluster, node_of
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.internals import limit_scheduler
from tests.twins.records import MemoryRecordStore, RecordData
from tests.twins.transport import MemoryHub
from zmqagents import JobError, Retry, ZmqAgentsError, concurrency, conversations, durable_sleep, step, wait_for_signal
from zmqagents.errors import DeliveryError, StoreError
from zmqagents.protocol.agents.event_order import MAX_CRASHES
from zmqagents.runtime.durable.store.message import Kind, decode_header
from zmqagents.runtime.durable.store.schema import MESSAGE, key_of

FAULTS = ("kill", "stop", "cut", "store_down", "lost_response")
PARTIAL_FAULTS = ("cut", "store_down", "store_full", "lose_store", "lose_store_for_good", "cut_for_good")
JOBS = 30
RETRY = Retry(attempts=50, on=(OSError, UndeliverableException, ZmqAgentsError), backoff_s=0.1, max_backoff_s=1)
STORE_TIMEOUT_S = 10
PAGE_SIZES = (8, 2, 256, 16, 3)


def now_s():
    return asyncio.get_running_loop().time()


async def persevere(request, *arguments, **options):
    """Repeat an idempotent request until the cluster responds."""
    for _ in range(400):
        with suppress(DeliveryError, StoreError, UndeliverableException):
            return await request(*arguments, **options)
        await asyncio.sleep(0.5)
    return await request(*arguments, **options)


class SkippingSelector(selectors.DefaultSelector):
    """Advances a clock instead of waiting."""

    now_s = 0.0

    def select(self, timeout=None):
        self.now_s += (timeout or 0) + 1e-6
        return super().select(0)


@dataclass
class Entry:
    takes_s: float
    kind: str = "plain"


@concurrency(per_agent=1)
class Ledger(RoutedAgent):
    def __init__(self, run):
        super().__init__("Its state is the ids of its jobs")
        self.run, self.ids = run, []

    @rpc
    async def on_entry(self, message: Entry, ctx: MessageContext) -> str:
        run, job_id = self.run, ctx.message_id
        run.handled[job_id] += 1
        stored = decode_header(run.data.records[key_of(str(self.id), Kind.JOB, job_id)].header)
        run.check(run.handled[job_id] <= stored.starts, f"{job_id} ran without being counted")
        self.ids.append(job_id)
        if message.kind == "parent":
            child = await self.runtime.submit(Entry(0.2), AgentId("ledger", "steps"), job_id=f"{job_id}/step")
            with suppress(JobError):
                await child.result()
        await asyncio.sleep(message.takes_s)
        if message.kind == "poison" and self.runtime in run.hosts:
            run.poisonings += 1
            run.kill(self.runtime)
        if message.kind == "flaky" and run.handled[job_id] == 1:
            raise ConnectionError
        return job_id

    async def save_state(self):
        return {"ids": self.ids}

    async def load_state(self, state):
        self.ids = state["ids"]


class AuditedStore(MemoryRecordStore):
    def __init__(self, run):
        super().__init__(run.data)
        self.run = run
        self.lost_until_s, self.hangs = 0.0, False

    async def transact(self, transactions):
        try:
            if any(one.changes or any(write.record for write in one.writes) for one in transactions):
                await self._needs_space()
            return await super().transact(transactions)
        finally:
            self.run.audit()

    async def claim(self, keys):
        if not self.data.rows.keys() >= set(keys):
            await self._needs_space()
        return await super().claim(keys)

    async def commit(self, changes):
        await self._needs_space()
        return await super().commit(changes)

    async def _needs_space(self):
        if now_s() < self.run.full_until_s:
            await asyncio.sleep(self.data.delay_s)
            raise StoreError("it is full")

    @asynccontextmanager
    async def _call(self):
        if now_s() < self.lost_until_s:
            await asyncio.sleep(STORE_TIMEOUT_S if self.hangs else self.data.delay_s)
            raise StoreError("it can't be reached")
        async with super()._call():
            yield


class Run:
    has_store, has_lasting_fault = True, False
    max_fault_s = 8
    users = JOBS
    scheduler_limits = MappingProxyType({})

    def __init__(self, seed, faults):
        self.random, self.faults = random.Random(seed), faults
        self.cluster, self.hub, self.data = Cluster(), MemoryHub(), RecordData()
        self.data.delay_s = 0.005
        self.hosts, self.jobs, self.handled = {}, {}, Counter()
        self.poisonings = self.full_until_s = self.last_fault_s = 0
        self.violations, self.tasks = [], []

    def check(self, holds, violation):
        if not holds and violation not in self.violations:
            self.violations.append(violation)

    def audit(self):
        self.audit_jobs()
        self.audit_effects()

    def audit_jobs(self):
        for job in (
            decode_header(one.header) for key, one in self.data.records.items() if key.startswith(MESSAGE.prefix)
        ):
            before = self.jobs.get(job.id, job)
            self.check(before.is_pending or before == job, f"{job.id} changed after it had finished")
            self.check(job.state != "failed" or job.crashes == MAX_CRASHES, f"{job.id} was given up: {job.error}")
            self.jobs[job.id] = job

    def audit_effects(self):
        effects = [one for row in self.data.rows.values() if row.value for one in json.loads(row.value)["ids"]]
        succeeded = [job.id for job in self.jobs.values() if job.state == "succeeded"]
        self.check(sorted(effects) == sorted(succeeded), "effects differ from outcomes")

    async def register(self, runtime):
        await Ledger.register(runtime, "ledger", lambda: Ledger(self))

    async def settle(self):
        """Wait for the work that no user waits for."""

    async def supervise(self):
        while True:
            if len(self.hosts) < 3:
                store = AuditedStore(self)
                runtime = self.cluster.make(state=store if self.has_store else None, drain_timeout_s=0.5)
                await self.register(runtime)
                with suppress(ZmqAgentsError):  # the store is down
                    await runtime.start()
                    self.hosts[runtime] = store
            await asyncio.sleep(0.3)

    def kill(self, host):
        """What still runs in it reaches neither the network nor the store."""
        self.hub.kill(node_of(host).node_id)
        self.hosts[host].data = RecordData()
        self.hosts[host].data.is_away = True
        self.stop(host)

    def stop(self, host):
        del self.hosts[host]
        self.tasks.append(asyncio.create_task(host.stop()))

    def cut(self, host):
        node_id, loop = node_of(host).node_id, asyncio.get_running_loop()
        self.hub.freeze(node_id)
        loop.call_later(self.random.uniform(1, self.max_fault_s), self.hub.thaw, node_id)

    def store_down(self, _):
        self.data.is_away = True
        duration_s = self.random.uniform(0.1, self.max_fault_s)
        asyncio.get_running_loop().call_later(duration_s, setattr, self.data, "is_away", False)

    def store_full(self, _):
        self.full_until_s = now_s() + self.random.uniform(1, self.max_fault_s)

    def lose_store(self, host):
        store = self.hosts[host]
        store.lost_until_s = max(store.lost_until_s, now_s() + self.random.uniform(1, self.max_fault_s))
        store.hangs = self.random.random() < 0.5

    def lose_store_for_good(self, host):
        if not self.has_lasting_fault:
            self.has_lasting_fault = True
            self.lose_store(host)
            self.hosts[host].lost_until_s = math.inf

    def cut_for_good(self, host):
        if not self.has_lasting_fault:
            self.has_lasting_fault = True
            self.hub.freeze(node_of(host).node_id)

    def lost_response(self, _):
        self.data.lost_answers += 3

    async def use(self, caller, number):
        draw, job_id = self.random, f"job-{number}"
        entry = Entry(draw.uniform(0, 2), draw.choice(["plain", "flaky", "parent"]) if number else "poison")
        agent = AgentId("ledger", str(draw.randrange(12)))
        await asyncio.sleep(draw.uniform(0, 10))
        job = await persevere(caller.submit, entry, agent, job_id=job_id, retry=RETRY)
        await asyncio.sleep(0.5)
        if number % 10 == 9:
            with suppress(ZmqAgentsError, UndeliverableException):
                await job.cancel()
        with suppress(JobError):
            self.check(await job.result(timeout_s=200) == job_id, f"{job_id} has a wrong result")
        self.check(not self.jobs[job_id].is_pending, f"{job_id} did not finish")

    async def play(self):
        caller = await self.cluster.host()
        supervisor = asyncio.create_task(self.supervise())
        users = asyncio.gather(*(self.use(caller, number) for number in range(self.users)))
        try:
            for _ in range(8 if self.faults else 0):
                await asyncio.sleep(self.random.uniform(0, 4))
                if self.hosts:
                    getattr(self, self.random.choice(self.faults))(self.random.choice(list(self.hosts)))
            self.last_fault_s = now_s()
            await users
            await self.settle()
        finally:
            supervisor.cancel()
            await asyncio.gather(*self.tasks)
            await self.cluster.close()
        self.audit()
        self.check(self.poisonings <= MAX_CRASHES, f"one job killed {self.poisonings} processes")


class BacklogRun(Run):
    """One agent's jobs must take effect in the order of their submission.

    They come in bursts, many in one millisecond. The store orders those by their ids, which are shuffled.
    """

    users = 1
    jobs_in_backlog = 150
    scheduler_limits = MappingProxyType({"max_waiting_per_agent": 16, "max_in_flight_per_agent": 8})

    def __init__(self, seed, faults):
        super().__init__(seed, faults)
        self.submitted = [str(number) for number in range(self.jobs_in_backlog)]
        self.random.shuffle(self.submitted)

    def audit(self):
        row = self.data.rows.get("ledger/backlog")
        self.ids = json.loads(row.value)["ids"] if row and row.value else []
        self.check(self.ids == self.submitted[: len(self.ids)], "jobs ran out of order")

    async def use(self, caller, number):
        delay_s = self.data.delay_s
        remaining = iter(self.submitted)
        while burst := list(islice(remaining, self.random.choice([1, 5, 40]))):
            self.data.delay_s = 0
            for job_id in burst:
                await persevere(caller.submit, Entry(0.15), AgentId("ledger", "backlog"), job_id=job_id)
            self.data.delay_s = delay_s
            await asyncio.sleep(0.02 * len(burst))

    async def settle(self):
        for _ in range(120):
            if len(self.ids) == self.jobs_in_backlog:
                return
            await asyncio.sleep(1)
        self.violations.append(f"only {len(self.ids)} jobs finished")


class Recorder:
    """Checks invariant 7 for one attempt."""

    def __init__(self, run, job_id):
        self.run = run
        self.job_id = job_id
        self.returned = run.returned.setdefault(job_id, {})
        self.returned_before = set(self.returned)

    async def work(self, name):
        """The function of a step. Each call has another result."""
        self.run.check(name not in self.returned_before, f"{name} of {self.job_id} ran again after it had returned")
        await asyncio.sleep(self.run.random.uniform(0, 1))
        return next(self.run.results)

    async def value_of(self, name, awaitable):
        value = await awaitable
        self.run.check(self.returned.setdefault(name, value) == value, f"{name} of {self.job_id} changed in a replay")
        return value

    def step(self, name):
        return self.value_of(name, step(name, self.work, name))


@concurrency(per_agent=1)
class Workflow(Ledger):
    @rpc
    async def on_entry(self, message: Entry, ctx: MessageContext) -> list:
        run, job_id = self.run, ctx.message_id
        recorder = Recorder(run, job_id)
        self.ids.append(job_id)
        await recorder.step("first")
        await asyncio.gather(recorder.step("left"), recorder.step("right"))
        signals = [await recorder.value_of(f"signal {number}", wait_for_signal("go")) for number in range(2)]
        await durable_sleep("pause", message.takes_s)
        await recorder.step("last")
        run.handled[job_id] += 1
        if message.kind == "flaky" and run.handled[job_id] == 1:
            raise ConnectionError
        return signals


class StepRun(Run):
    """Jobs with steps, a sleep, and two signals that come before, during or after their waits."""

    users = 12

    def __init__(self, seed, faults):
        super().__init__(seed, faults)
        self.returned = {}
        self.results = count()

    async def register(self, runtime):
        await Workflow.register(runtime, "ledger", lambda: Workflow(self))

    async def use(self, caller, number):
        draw, job_id = self.random, f"job-{number}"
        entry = Entry(draw.choice([0.05, 2]), draw.choice(["plain", "flaky"]))
        await asyncio.sleep(draw.uniform(0, 8))
        job = await persevere(caller.submit, entry, AgentId("ledger", str(number % 4)), job_id=job_id, retry=RETRY)
        signals = [f"{job_id} {index}" for index in range(2)]
        for signal in signals:
            await asyncio.sleep(draw.choice([0, 1, 5]))
            await persevere(job.signal, "go", signal, signal_id=signal)
        self.check(await job.result(timeout_s=200) == signals, f"{job_id} got other signals")


class ConversationRun(StepRun):
    """Each user queues several turns at once, of which the last asks for an approval."""

    users = 5

    def audit_effects(self):
        """Each response shows its conversation's state."""

    async def register(self, runtime):
        await conversations.host(runtime, PlainAgent(self.respond), adapter=PlainAdapter)

    async def respond(self, turn):
        recorder = Recorder(self, turn.identity.id)
        await recorder.value_of("model", turn.step("model", lambda: recorder.work("model")))
        if turn.input.text == "refund":
            return conversations.TurnResponse(requests=(conversations.InputRequest("1", "approval", tool="refund"),))
        return " ".join([*(turn.state or []), turn.input.text or str([*turn.input.answers.values()])])

    async def use(self, caller, number):
        chat = conversations.Conversation(caller, "plain", str(number))
        texts = ["a", "b", "c", "refund"]
        await asyncio.sleep(self.random.uniform(0, 15))
        turns = [await persevere(chat.submit, text, turn_id=f"{number}{text}", retry=RETRY) for text in texts]
        *responses, paused = [await turn.result(timeout_s=200) for turn in turns]
        await asyncio.sleep(self.random.uniform(0, 5))
        answer = await persevere(chat.answer, {paused.requests[0].id: True}, turn_id=f"{number}!", retry=RETRY)
        responses.append(await answer.result(timeout_s=200))
        seen = [response.text for response in responses]
        self.check(seen == ["a", "a b", "a b c", "a b c refund [True]"], f"conversation {number} went {seen}")
        history = [entry.turn_id for entry in await persevere(chat.history) if entry.role == "user"]
        self.check(history == [f"{number}{text}" for text in (*texts, "!")], f"conversation {number} has {history}")


def simulate(seed, faults=FAULTS, make_run=Run):
    """The finished run."""
    run, selector, entropy = make_run(seed, faults), SkippingSelector(), random.Random(seed).randbytes
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now_s
    wall_clock = SimpleNamespace(**{**vars(time), "time_ns": lambda: int((1e6 + selector.now_s) * 1e9)})
    with (
        mock.patch("zmqagents.runtime.runtime.ZeroMqTransport", run.hub.transport),
        mock.patch("zmqagents._platform.environment.time", wall_clock),
        mock.patch("random._urandom", entropy),
        mock.patch("os.urandom", entropy),
        pytest.MonkeyPatch.context() as monkeypatch,
    ):
        limit_scheduler(monkeypatch, page_size=PAGE_SIZES[seed % len(PAGE_SIZES)], **run.scheduler_limits)
        loop.set_exception_handler(lambda _, context: run.violations.append(str(context)))
        try:
            loop.run_until_complete(run.play())
        finally:
            loop.close()
    return run
