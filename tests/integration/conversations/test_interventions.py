"""A worker's intervention handlers see the turns of other processes, but not what the runtime sends by itself."""

import pytest
from autogen_core import DefaultInterventionHandler

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.conversations.shops import as_job
from tests.support.clusters import eventually, within
from zmqagents import User
from zmqagents.conversations import Conversation, ask, host
from zmqagents.conversations.messages import ConversationTurn
from zmqagents.runtime.api.client import internals_of
from zmqagents.runtime.durable.jobs.client import JobOptions
from zmqagents.testing import AgentCluster

pytestmark = [pytest.mark.integration, pytest.mark.slow]

DAY_S = 86_400
ANN, BOB = User("ann"), User("bob", {"managers"})


class Noting(DefaultInterventionHandler):
    def __init__(self):
        self.seen = []

    async def on_send(self, message, **_):
        self.seen.append(message)
        return message


async def respond(turn):
    return str(await ask("Sure?", kind="approval", approvers="managers"))


@pytest.mark.parametrize("ending", ["expiry", "decision"])
async def test_deadlines_decisions_and_reports_pass_no_handler(ending):
    handler, ended = Noting(), []

    async def note(event):
        ended.append(event)

    async with AgentCluster() as cluster:
        worker = cluster.runtime(state=cluster.store, intervention_handlers=[handler])
        client = cluster.runtime(state=cluster.store)
        await host(worker, PlainAgent(respond), adapter=KeepingAdapter, answer_timeout_s=DAY_S, on_turn_ended=note)
        await worker.start()
        await client.start()
        await within(client.wait_for_agents("plain"))
        [request] = (await as_job(Conversation(client, "plain", "c1"), "Pay", user=ANN)).requests
        assert isinstance(handler.seen[-1], ConversationTurn)
        handler.seen.clear()
        if ending == "expiry":
            await cluster.advance(DAY_S + 600)
        else:
            await internals_of(client).decide(request.approval_id, BOB, True, JobOptions.of(in_s=0))
        await eventually(lambda: len(ended) == 2)
    assert handler.seen == []
