"""What an operator finds, and can do, when the occurrences of a schedule fail."""

from datetime import timedelta

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually
from zmqagents.runtime.administration.actions import CHANGES, Operator, Subject
from zmqagents.runtime.durable.store.occurrences import MAX_DEAD_OCCURRENCES
from zmqagents.runtime.inspection import listing
from zmqagents.runtime.inspection.reports import ListRequest
from zmqagents.runtime.runtime import internals_of

pytestmark = pytest.mark.integration
pytest_plugins = ["zmqagents.testing"]

ALL = AgentId("reporter", "all")
DAY_S = 86_400


class Reports:
    def __init__(self, runtime, cluster):
        self.runtime = runtime
        self.advance = cluster.advance
        self.calls = []
        self.is_broken = True
        self.sets_again_in_call = 0

    @property
    def store(self):
        return internals_of(self.runtime).records().store

    async def write(self, message_id):
        self.calls.append(message_id)
        if len(self.calls) == self.sets_again_in_call:
            await self.runtime.remind(ALL, "costs", name="nightly", in_s=DAY_S, every_s=DAY_S)
        if self.is_broken:
            raise KeyError("broken")

    async def dead(self):
        return (await listing.list_page(self.store, ListRequest("dead"))).messages


@pytest.fixture
async def reports(agent_runtime, agent_cluster):
    reports = Reports(agent_runtime, agent_cluster)

    class Reporter(RoutedAgent):
        @rpc
        async def on_subject(self, message: str, ctx: MessageContext) -> None:
            await reports.write(ctx.message_id)

    await Reporter.register(agent_runtime, "reporter", lambda: Reporter("Writes reports"))
    await agent_runtime.start()
    await agent_runtime.remind(ALL, "sales", name="nightly", in_s=60, every_s=DAY_S)
    return reports


async def test_occurrence_is_reported_while_it_is_retried_and_then_is_a_dead_letter(reports):
    await reports.advance(70)
    summary = await listing.summarize(reports.store)
    assert (summary.dead.count, [one.id for one in summary.retrying.messages]) == (0, ["nightly"])

    await reports.advance(timedelta(hours=1))
    summary = await listing.summarize(reports.store)
    assert (summary.dead.count, summary.retrying.count, reports.runtime.dead_letters_count) == (1, 0, 1)
    [dead] = summary.dead.messages
    assert (dead.attempts, dead.every_s) == (8, None)
    assert "KeyError" in dead.last_error
    assert [one.name for one in await reports.runtime.reminders(ALL)] == ["nightly"]


async def test_retried_dead_letter_runs_once_and_the_schedule_goes_on(reports):
    await reports.advance(timedelta(hours=1))
    [dead] = await reports.dead()
    reports.is_broken = False
    operator = Operator(reports.store, "the store")
    found = await operator.find(Subject.DEAD_LETTERS, dead.agent, dead.id)
    await operator.change(CHANGES["retry"], Subject.DEAD_LETTERS, found, children=False)
    await eventually(lambda: len(reports.calls) == 9)

    await reports.advance(timedelta(days=1))
    assert (len(reports.calls), await reports.dead()) == (10, [])


async def test_schedule_that_always_fails_retains_only_its_latest_dead_letters(reports):
    await reports.advance(timedelta(hours=1))
    [first] = await reports.dead()
    await reports.advance(timedelta(days=MAX_DEAD_OCCURRENCES))
    ids = [one.id for one in await reports.dead()]
    assert len(ids) == MAX_DEAD_OCCURRENCES
    assert first.id not in ids


async def test_occurrence_that_is_set_again_in_its_last_attempt_is_a_dead_letter(reports):
    reports.sets_again_in_call = 8
    await reports.advance(timedelta(hours=1))
    assert (len(reports.calls), len(await reports.dead())) == (8, 1)
