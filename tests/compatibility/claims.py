"""Jobs that wait in each way that release 0.3.0 offers, written against its public API alone.

Every step that finishes appends a line to a log file, which the processes of a test share.
"""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from zmqagents import concurrency, durable_sleep, step, wait_for_signal

WEEK_S = 7 * 24 * 3600
SHORT_S = 2.0
QUOTE = {"total": Decimal("2.50"), "at": datetime(2026, 3, 1, tzinfo=UTC), "pair": (1, b"\xff")}


@dataclass
class Claim:
    workflow: str
    """The name of a method of ``Workflows``."""


class Workflows:
    """The workflows of one attempt. Each of those in ``OUTCOMES`` waits for the signal "go"."""

    def __init__(self, runtime, job_id, log):
        self._runtime = runtime
        self._job_id = job_id
        self._log = log

    async def _work(self, name, duration_s=0.0):
        await asyncio.sleep(duration_s)
        with self._log.open("a") as file:
            file.write(f"{self._job_id} {name}\n")
        return name

    async def _step(self, name):
        return await step(name, self._work, name)

    async def _child(self, workflow):
        job_id = f"{self._job_id}/child"
        return await self._runtime.submit(Claim(workflow), adjuster(job_id), job_id=job_id)

    async def sequence(self):
        quote = await step("quote", lambda: QUOTE)
        pages = [await step("page", self._work, f"page-{number}") for number in range(3)]
        return quote == QUOTE, pages, await wait_for_signal("go", timeout_s=WEEK_S), await self._step("pay")

    async def parallel(self):
        """The steps end in the reverse of the order in which they start."""
        steps = [step(name, self._work, name, duration_s) for name, duration_s in {"a": 0.04, "b": 0.02}.items()]
        return await asyncio.gather(wait_for_signal("go"), *steps, self._step("c"))

    async def nested(self):
        async def review():
            return [await self._step("read"), await self._step("check"), await self._work("review")]

        return await step("review", review), await wait_for_signal("go"), await self._step("read")

    async def caught(self):
        async def unavailable():
            raise ConnectionError("the provider is down")

        try:
            provider = await step("primary", unavailable)
        except ConnectionError:
            provider = await self._step("backup")
        return provider, await wait_for_signal("go"), await self._step(f"pay-{provider}")

    async def signals(self):
        """The signals "note" arrive before "go": one is consumed at once, and two stay in the store."""
        first = await wait_for_signal("note")
        await self._step("file")
        return first, await wait_for_signal("go"), await wait_for_signal("note"), await wait_for_signal("note")

    async def timed_out(self):
        try:
            early = await wait_for_signal("go", timeout_s=0.01)
        except TimeoutError:
            early = await self._step("remind")
        await durable_sleep("cool-off", 0.01)
        return early, await wait_for_signal("go")

    async def raced(self):
        """A replay has the same winner, although the loser's signal has arrived by then."""
        loser = asyncio.ensure_future(wait_for_signal("offer"))
        winner = asyncio.ensure_future(durable_sleep("deadline", 0.01))
        ended, _ = await asyncio.wait([loser, winner], return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        return await self._step("late" if ended == {winner} else "in-time"), await wait_for_signal("go")

    async def parent(self):
        return await (await self._child("simple")).result(), await wait_for_signal("go"), await self._step("close")

    async def simple(self):
        return await self._step("only")

    async def guardian(self):
        """Keeps running while its child waits."""
        return await self._step("open"), await (await self._child("approval")).result()

    async def approval(self):
        return await self._step("ask"), await wait_for_signal("go")

    async def short_sleep(self):
        await self._step("before")
        await durable_sleep("pause", SHORT_S)
        return await self._step("after")

    async def long_sleep(self):
        await self._step("before")
        await durable_sleep("pause", WEEK_S)


OUTCOMES = {
    "sequence": ((True, ["page-0", "page-1", "page-2"], "yes", "pay"), "page-0 page-1 page-2 pay"),
    "parallel": (["yes", "a", "b", "c"], "a b c"),
    "nested": ((["read", "check", "review"], "yes", "read"), "read check review read"),
    "caught": (("backup", "yes", "pay-backup"), "backup pay-backup"),
    "signals": ((1, "yes", 2, 3), "file"),
    "timed_out": (("remind", "yes"), "remind"),
    "raced": (("late", "yes"), "late"),
    "parent": (("'only'", "yes", "close"), "close"),
}
"""The result of each workflow after the signal "go" with "yes", and all of its steps."""


@concurrency(per_agent=1)
class Adjuster(RoutedAgent):
    """Runs workflows, and counts the finished ones in its state."""

    def __init__(self, log):
        super().__init__("Settles claims")
        self.log = log
        self.finished = 0

    @message_handler
    async def on_claim(self, message: Claim, ctx: MessageContext) -> str:
        self.finished += 1
        return repr(await getattr(Workflows(self.runtime, ctx.message_id, self.log), message.workflow)())

    async def save_state(self):
        return {"finished": self.finished}

    async def load_state(self, state):
        self.finished = state["finished"]


def adjuster(job_id):
    """Each job has an agent of its own."""
    return AgentId("adjuster", job_id.replace("/", "-"))


def job_of(runtime, job_id):
    return runtime.job(adjuster(job_id), job_id)


def logged(log, owner):
    """What a job or a conversation has written to the log, sorted."""
    lines = (line.split(" ", 1) for line in Path(log).read_text().splitlines())
    return sorted(what for who, what in lines if who == owner)


async def host_adjusters(runtime, log):
    await Adjuster.register(runtime, "adjuster", lambda: Adjuster(Path(log)))


async def until_waiting(job, name):
    """Return the job's status once it is suspended in the wait of that name, and in no other."""
    while True:
        status = await job.status()
        assert status.state in ("queued", "running", "waiting"), status
        if status.state == "waiting" and [wait.name for wait in status.waiting_for] == [name]:
            return status
        await asyncio.sleep(0.02)


async def submit(runtime, workflow, prefix=""):
    job_id = prefix + workflow
    return await runtime.submit(Claim(workflow), adjuster(job_id), job_id=job_id)


async def leave_waiting(runtime, prefix=""):
    """Start each workflow of ``OUTCOMES``, and return once all of them wait for "go"."""
    jobs = {workflow: await submit(runtime, workflow, prefix) for workflow in OUTCOMES}
    for note in (1, 2, 2, 3):
        await jobs["signals"].signal("note", note, signal_id=f"note-{note}")
    for job in jobs.values():
        await until_waiting(job, "go")


async def leave_sleeping(runtime):
    """Return once a job is in a short sleep. On a stalled machine, that may be over before anyone has seen it."""
    job = await submit(runtime, "short_sleep")
    while (await job.status()).state not in ("waiting", "succeeded"):  # noqa: ASYNC110
        await asyncio.sleep(0.02)


async def finish_waiting(runtime, log, prefix=""):
    """Wake the jobs of ``leave_waiting``, and check their results, their steps and their agents' states."""
    await job_of(runtime, f"{prefix}signals").signal("note", "a repeat", signal_id="note-1")
    await job_of(runtime, f"{prefix}raced").signal("offer", "too late")
    for workflow in OUTCOMES:
        await job_of(runtime, prefix + workflow).signal("go", "yes")
    for workflow, (result, steps) in OUTCOMES.items():
        job_id = prefix + workflow
        outcome = await job_of(runtime, job_id).result(), logged(log, job_id)
        assert outcome == (repr(result), sorted(steps.split())), (job_id, outcome)
        assert await runtime.agent_save_state(adjuster(job_id)) == {"finished": 1}, job_id
    assert logged(log, f"{prefix}parent/child") == ["only"]
