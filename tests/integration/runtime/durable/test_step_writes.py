"""A store can tell a job's steps from its other writes, which ``Overlap`` needs to form its groups."""

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import within
from zmqagents import step
from zmqagents.state.group_commit import GroupCommit

pytestmark = pytest.mark.integration


class Counter(RoutedAgent):
    @rpc
    async def on_steps(self, message: int, ctx: MessageContext) -> None:
        for number in range(message):
            await step("count", int, number)


@pytest.mark.parametrize("steps", [0, 3])
async def test_only_the_steps_of_a_job_reach_the_store_as_steps(there, monkeypatch, steps):
    marks, submit = [], GroupCommit.submit

    def recording(store, transactions, **options):
        marks.append(options.get("is_step", False))
        return submit(store, transactions, **options)

    monkeypatch.setattr(GroupCommit, "submit", recording)
    await Counter.register(there, "counter", lambda: Counter("Counts"))
    await within((await there.submit(steps, AgentId("counter", "ann"))).result())
    assert marks.count(True) == steps < len(marks)
