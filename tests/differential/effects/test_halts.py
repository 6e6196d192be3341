"""A halted job ends, wherever it is halted and whatever it does next.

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
from zmqagents import JobFailedError, Retry, durable_sleep, step
from zmqagents.conversations import ask
from zmqagents.runtime.durable.attempt.handler import current_job_handler
from zmqagents.runtime.durable.core.warnings import WarningKind

pytestmark = [pytest.mark.integration, pytest.mark.slow]

EARLIER, LATER = AgentId("ledger", "earlier"), AgentId("ledger", "later")


# -- halts. Each prepares its halt on the first worker, and causes it on the second.


async def strict_replay(story):
    if story.run.sender == "bare_function":  # see ``IMPOSSIBLE``
        await (await story.runtime.submit(str(story.is_first), EARLIER)).result()
    else:
        await step("label", str, story.is_first)


async def shifted_items(story):
    async def bill(customer):
        if customer == "bob":
            story.is_prepared.set()
            raise ConnectionError("the bank is down")

    for customer in ("ann", "bob") if story.is_first else ("bob", "cy"):
        await step.options(retry=Retry(attempts=9, backoff_s=1))("bill", bill, customer)


async def shifted_messages(story):
    for text in ("tea",) if story.is_first else ("milk", "tea"):
        await (await story.runtime.submit(text, EARLIER)).result()


async def no_source(story):
    if not story.is_first:  # ``test_batches.py`` takes the source away
        current_job_handler().warn(WarningKind.NO_SOURCE, "step 'ship'")


HALTS = {
    strict_replay: "strict_replay has stopped it",
    shifted_items: "the loop's items have changed",
    shifted_messages: "with other messages and in another order",
    no_source: "source file is missing",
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
        if self.halt in (strict_replay, no_source):
            await self.halt(self)
            await self.work(self)
            return
        # These block their own task, so the work follows in another.
        attempt = current_job_handler()
        halting = asyncio.ensure_future(self.halt(self))
        try:
            await eventually(attempt.reason_to_halt)
            await self.work(self)
        finally:
            halting.cancel()


async def play(sender, halt, work):
    async with wired_cluster() as cluster:
        stage = Stage(Run(sender, "equal", "serial", "halt"), cluster, strict_replay=halt is strict_replay)
        stage.story_class = partial(HaltedStory, halt, WORK[work])
        try:
            await start_recipients(stage.office)
            await stage.add_worker()
            job = await stage.submit("ann")
            await within(stage.first.is_prepared.wait())
            await asyncio.sleep(0.01)
            await stage.replace_worker()
            with pytest.raises((JobFailedError, ConnectionError, RuntimeError)) as raised:
                await within(job.result())
        finally:
            for future in stage.first.held:  # a thread may be waiting for it
                future.cancel()
        is_own_error = work == "raise" or (work == "wait" and "is inside step" in str(raised.value))
        assert HALTS[halt] in str(raised.value) or is_own_error
        assert (await job.status()).state == "failed"
        assert stage.stories[-1].shipped == []
        assert [job async for job in stage.office.jobs(LATER)] == []
        assert "milk" not in await lines_of(stage.office, "earlier")


def table():
    cells = [cell for cell in itertools.product(SENDERS, HALTS, WORK) if cell[:2] != IMPOSSIBLE]
    pairs = itertools.product(HALTS, WORK)
    pairs = random.Random(1).sample(list(pairs), len(SENDERS))
    part = {(sender, *pair) for sender, pair in zip(SENDERS, pairs, strict=True)} | ALWAYS
    assert set().union(*part.intersection(cells)) == set().union(*cells), "the part lacks a value"
    return [
        pytest.param(
            *cell, id=f"{cell[0]}-{cell[1].__name__}-{cell[2]}", marks=() if cell in part else pytest.mark.soak
        )
        for cell in cells
    ]


IMPOSSIBLE = "bare_function", shifted_items  # a hosted function's own steps are matched by their arguments
ALWAYS = {
    ("bare_function", strict_replay, "submit"),
    ("job_steps", strict_replay, "submit"),  # the step awaits a blocked submit
    ("graph_nodes", shifted_items, "step"),  # the node's step is open beside it
    ("graph_subgraphs", strict_replay, "return"),
    ("graph_nodes_in_a_step", strict_replay, "return"),  # a node awaits its subgraph, whose next node is blocked
}


@pytest.mark.parametrize(("sender", "halt", "work"), table())
def test_halted_job_becomes_a_dead_letter_and_begins_nothing(sender, halt, work):
    with Runner(loop_factory=asyncio.new_event_loop if SENDERS[sender].has_threads else VirtualLoop) as runner:
        runner.run(play(sender, halt, work))
