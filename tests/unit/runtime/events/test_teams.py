"""An AgentChat team talks through events, but is one run: a stop lets it finish, and its caller can end it."""

import asyncio

import pytest

pytest.importorskip("autogen_agentchat")

from autogen_agentchat.agents import BaseChatAgent
from autogen_agentchat.base import Response
from autogen_agentchat.conditions import MaxMessageTermination
from autogen_agentchat.messages import TextMessage
from autogen_agentchat.teams import DiGraphBuilder, GraphFlow, RoundRobinGroupChat
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually, within
from tests.support.mistakes import ENDED_EXCHANGE, messages_named


class Talker(BaseChatAgent):
    produced_message_types = (TextMessage,)

    def __init__(self, name, turns):
        super().__init__(name, "Talks slowly")
        self.turns = turns

    async def on_messages(self, messages, cancellation_token):
        self.turns.append(self.name)
        await cancellation_token.link_future(asyncio.ensure_future(asyncio.sleep(1)))
        return Response(chat_message=TextMessage(source=self.name, content="More"))

    async def on_reset(self, cancellation_token):
        pass


def talkers(turns):
    return [Talker(name, turns) for name in "abc"]


def flow(agents, **options):
    builder = DiGraphBuilder()
    for agent in agents:
        builder.add_node(agent)
    builder.add_edge("a", "b").add_edge("b", "c")
    return GraphFlow(agents, builder.build(), **options)


FINITE_TEAMS = {
    "limit": lambda agents, **options: RoundRobinGroupChat(agents, max_turns=3, **options),
    "condition": lambda agents, **options: RoundRobinGroupChat(
        agents, termination_condition=MaxMessageTermination(4), **options
    ),
    "graph": flow,
}


@pytest.fixture
async def runtime(wired):
    return await wired.host(drain_timeout_s=60)


@pytest.mark.parametrize("create", FINITE_TEAMS.values(), ids=FINITE_TEAMS)
async def test_stop_when_lets_a_finite_team_finish(runtime, create, caplog):
    turns = []
    run = asyncio.create_task(create(talkers(turns), runtime=runtime).run(task="Go"))
    await within(runtime.stop_when(lambda: bool(turns), check_period=0.1), 60)
    assert turns == ["a", "b", "c"]
    assert [message.source for message in (await within(run)).messages] == ["user", *turns]
    assert not messages_named(caplog, ENDED_EXCHANGE)


async def test_stop_when_ends_an_endless_team(runtime, caplog):
    turns = []
    run = asyncio.create_task(RoundRobinGroupChat(talkers(turns), runtime=runtime).run(task="Go"))
    await within(runtime.stop_when(lambda: bool(turns), check_period=0.1), 60)
    run.cancel()
    await asyncio.wait([run])
    assert turns == ["a"]
    assert messages_named(caplog, ENDED_EXCHANGE)


async def test_local_caller_that_gives_up_ends_its_handlers_team(runtime):
    turns = []

    class Chair(RoutedAgent):
        @rpc
        async def on_task(self, message: str, ctx: MessageContext) -> None:
            team = RoundRobinGroupChat(talkers(turns), max_turns=9, runtime=runtime)
            await team.run(task=message, cancellation_token=ctx.cancellation_token)

    await Chair.register(runtime, "chair", lambda: Chair("Runs a team"))
    call = asyncio.create_task(runtime.send_message("Go", AgentId("chair", "default")))
    await eventually(lambda: turns == ["a", "b"])
    call.cancel()
    await asyncio.sleep(20)
    assert turns == ["a", "b"]
