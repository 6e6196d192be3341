"""A job whose replay differs is blocked, and a turn fails, wherever that happens and whatever it does next.

The table has every sender, by every kind of halt, by every kind of work that follows. The first worker is stopped
during the first act, whose second run then differs from it. A seeded part has every value, and the others are soaks.
"""

import asyncio
import itertools
import random
from functools import partial

import pytest
from autogen_core import AgentId, TopicId

from tests.differential.effects.disturbances import Stage
from tests.differential.effects.senders import SENDERS
from tests.differential.effects.story import EXPORT, MAILBOX, Run, Story, lines_of, start_recipients
from tests.support.clusters import eventually, within
from tests.twins.clock import Runner, VirtualLoop
from tests.unit.runtime.wired import wired_cluster
from zmqagents import durable_sleep, step
from zmqagents.conversations import ask
from zmqagents.runtime.api.current_job import settle_difference
from zmqagents.runtime.durable.attempt.handler import current_steps

pytestmark = [pytest.mark.integration, pytest.mark.slow]

EARLIER, LATER = AgentId("ledger", "earlier"), AgentId("ledger", "later")


# -- halts. Each prepares its halt on the first worker, and causes it on the second.


async def other_arguments(story):
    await step("label", str, story.is_first)


async def shifted_messages(story):
    for text in ("tea",) if story.is_first else ("milk", "tea"):
        await (await story.runtime.submit(text, EARLIER)).result()


async def adapter(story):
    if not story.is_first:
        await settle_difference("a tool has lost its change")


HALTS = {
    other_arguments: "has other arguments",
    shifted_messages: "another message",
    adapter: "a tool has lost its change",
}


# -- the work that follows


def submit(story, **options):
    return story.runtime.submit("cake", LATER, **options)


async def fail(story):
    raise ConnectionError("the courier is down")


WORK = {
    "step": lambda story: step("ship", story.shipped.append, "cake"),
    "submit": submit,
    "submit_with_id": partial(submit, job_id="cake"),
    "submits_in_a_step": lambda story: step("ship", lambda: asyncio.gather(submit(story), submit(story))),
    "signal": lambda story: story.runtime.job(MAILBOX, "1").signal("note", "cake"),
    "result": lambda story: story.runtime.job(EXPORT, "1").result(),
    "event": lambda story: story.runtime.publish_message("cake", TopicId("notes", "events")),
    "wait": lambda story: durable_sleep("rest", 3_600) if SENDERS[story.run.sender].is_job else ask("Go on?"),
    "raise": fail,
    "return": lambda story: asyncio.sleep(0),
}


class HaltedStory(Story):
    def __init__(self, halt, work, *arguments, is_first):
        super().__init__(*arguments, is_first=is_first)
        self.halt = halt
        self.work = work
        self.is_first = is_first
        self.is_prepared = asyncio.Event()
        self.shipped = []

    async def act(self, number):
        if self.is_first:
            await self.halt(self)
            self.is_prepared.set()
            await self._hold()
        if number == 1:
            await self._halt_and_work()
        return f"<{number} call tea {number}>"

    async def _halt_and_work(self):
        # A halt blocks its own task, so the work follows in another.
        control = current_steps().control
        halting = asyncio.ensure_future(self.halt(self))
        try:
            await eventually(lambda: control.difference or halting.done())
            await self.work(self)
        finally:
            halting.cancel()


async def stopped(job):
    """Return the job's status once it has ended or is blocked."""
    while (status := await job.status()).difference is None and status.finished is None:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return status


async def play(sender, halt, work):
    async with wired_cluster() as cluster:
        stage = Stage(Run(sender, "equal", "serial", "halt"), cluster)
        stage.story_class = partial(HaltedStory, halt, WORK[work])
        try:
            await start_recipients(stage.office)
            await stage.add_worker()
            job = await stage.submit("ann")
            await within(stage.first.is_prepared.wait())
            await asyncio.sleep(0.01)
            await stage.replace_worker()
            status = await within(stopped(job))
        finally:
            for future in stage.first.held:  # a thread may be waiting for it
                future.cancel()
        assert HALTS[halt] in status.last_error
        assert status.state == ("queued" if SENDERS[sender].is_job else "failed")
        assert stage.stories[-1].shipped == []
        assert [job async for job in stage.office.jobs(LATER)] == []
        assert "milk" not in await lines_of(stage.office, "earlier")


def is_possible(sender, halt):
    """A graph node's stored step stands, whatever its arguments."""
    return halt is not other_arguments or not sender.startswith(("graph", "langchain"))


def table():
    cells = [cell for cell in itertools.product(SENDERS, HALTS, WORK) if is_possible(*cell[:2])]
    shuffled = random.Random(1).sample(cells, len(cells))
    part = set(ALWAYS)
    for sender, work in zip(SENDERS, itertools.cycle(WORK)):
        part.add(next(cell for cell in shuffled if (cell[0], cell[2]) == (sender, work)))
    assert set().union(*part.intersection(cells)) == set().union(*cells), "the part lacks a value"
    return [
        pytest.param(
            *cell, id=f"{cell[0]}-{cell[1].__name__}-{cell[2]}", marks=() if cell in part else pytest.mark.soak
        )
        for cell in cells
    ]


ALWAYS = {
    ("bare_function", other_arguments, "submit"),
    ("job_steps", other_arguments, "submit"),  # the step awaits a blocked submit
    ("graph_nodes", shifted_messages, "step"),  # the node's step is open beside it
    ("graph_subgraphs", adapter, "return"),
    ("graph_nodes_in_a_step", adapter, "return"),  # a node awaits its subgraph, whose next node is blocked
}


@pytest.mark.parametrize(("sender", "halt", "work"), table())
def test_halted_job_stops_and_begins_nothing(sender, halt, work):
    with Runner(loop_factory=asyncio.new_event_loop if SENDERS[sender].has_threads else VirtualLoop) as runner:
        runner.run(play(sender, halt, work))
