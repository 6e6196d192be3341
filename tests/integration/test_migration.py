"""Teams and workflows whose agents are of both frameworks, while a team moves from one to the other."""

from __future__ import annotations

import asyncio
import importlib
import json
import sys
from typing import Any

import pytest

pytest.importorskip("agent_framework_orchestrations")

from agent_framework import Agent, AgentResponseUpdate, AgentSession, ChatResponse, Content, SupportsAgentRun
from agent_framework.orchestrations import SequentialBuilder
from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.base import TaskResult
from autogen_agentchat.messages import ModelClientStreamingChunkEvent
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_core import CancellationToken
from autogen_core.models import LLMMessage
from autogen_ext.models.replay import ReplayChatCompletionClient

from examples.agent_framework_workflow.scripted import ScriptedClient
from tests.differential.probe import Probe
from tests.differential.test_agent_framework import redact_run, vault
from tests.integration.agentchat.test_remote_agent import Notes
from tests.support.clusters import Cluster, within
from zmqagents import agent_framework, agentchat
from zmqagents.migration import TeamParticipant, WorkflowParticipant

pytestmark = pytest.mark.integration

ANSWERS = ("Roses are red.", "Violets are blue.")


def old(name: str, *answers: str, streams: bool = False) -> AssistantAgent:
    """An agent of AgentChat."""
    return AssistantAgent(name, ReplayChatCompletionClient([*answers]), model_client_stream=streams)


def new(name: str, *answers: str) -> Agent[Any]:
    """An agent of Agent Framework."""
    return Agent(ScriptedClient(*answers), name=name)


def heard(one: Agent[Any], turn: int) -> list[tuple[str | None, str]]:
    """What an agent's model was told in a turn, and by whom."""
    assert isinstance(one.client, ScriptedClient)
    return [(message.author_name, message.text) for message in one.client.asked[turn][0]]


async def memory(agent: AssistantAgent) -> list[LLMMessage]:
    return await agent.model_context.get_messages()


async def test_team_does_not_stream_a_new_agent_past_its_middleware() -> None:
    guarded = vault(Probe(), middleware=[redact_run])
    events = [
        event async for event in RoundRobinGroupChat([TeamParticipant(guarded)], max_turns=1).run_stream(task="Hi")
    ]
    assert ("hunter2" in str(events), events[-1].messages[-1].content) == (False, "It is ***")


async def test_new_agent_takes_part_in_an_old_team_and_is_saved_with_it() -> None:
    editor = new("The Editor", "Not new.", "It will do.")
    team = RoundRobinGroupChat([old("writer", *ANSWERS), TeamParticipant(editor)], max_turns=4)
    result = await within(team.run(task="Write a poem."))
    assert [(message.source, message.to_text()) for message in result.messages[1:]] == [
        ("writer", "Roses are red."),
        ("The_Editor", "Not new."),
        ("writer", "Violets are blue."),
        ("The_Editor", "It will do."),
    ]
    so_far = [("user", "Write a poem."), ("writer", "Roses are red."), ("The Editor", "Not new.")]
    assert heard(editor, 1) == [*so_far, ("writer", "Violets are blue.")]

    saved = json.loads(json.dumps(await team.save_state()))
    heir = new("The Editor", "Again?")
    next_team = RoundRobinGroupChat([old("writer", "Sugar is sweet.", "-"), TeamParticipant(heir)], max_turns=2)
    await next_team.load_state(saved)
    await within(next_team.run(task="Go on."))
    assert heard(heir, 0)[:3] == so_far
    await next_team.reset()
    await within(next_team.run(task="Begin."))
    assert heard(heir, 1) == [("user", "Begin."), ("writer", "-")]


async def test_agent_that_streams_by_a_plain_generator_takes_part_too() -> None:
    class Plain:
        id, name, description = "plain", "plain", "Has no ResponseStream, as the framework's documentation allows"

        async def run(self, messages: Any = None, *, stream: bool = False, session: Any = None, **kwargs: Any) -> Any:
            async def updates() -> Any:
                yield AgentResponseUpdate(contents=[Content.from_text("Yes.")], role="assistant")

            return updates()

        def create_session(self, *, session_id: str | None = None) -> AgentSession:
            return AgentSession(session_id=session_id)

        def get_session(self, service_session_id: Any, *, session_id: str | None = None) -> AgentSession:
            return AgentSession(session_id=session_id)

    plain: Any = Plain()
    result = await within(RoundRobinGroupChat([TeamParticipant(plain)], max_turns=1).run(task="Is it?"))
    assert result.messages[-1].to_text() == "Yes."


async def test_old_agent_takes_part_in_a_new_workflow() -> None:
    writer = WorkflowParticipant(old("writer", "Roses are red."))
    assert isinstance(writer, SupportsAgentRun)
    editor = new("editor", "It will do.")
    workflow = SequentialBuilder(participants=[writer, editor]).build()
    outputs = (await within(workflow.run("Write a poem."))).get_outputs()
    assert "It will do." in str(outputs[-1])
    assert heard(editor, 0) == [(None, "Write a poem."), ("writer", "Roses are red.")]


async def test_old_agent_remembers_each_session_of_its_own() -> None:
    agent = old("writer", *ANSWERS, "Sugar is sweet.", "-")
    writer = WorkflowParticipant(agent)
    first, second = writer.create_session(), writer.create_session()
    await within(writer.run("Begin.", session=first))
    assert (await within(writer.run("Something else.", session=second))).text == "Violets are blue."
    assert len(await memory(agent)) == 2
    restored = AgentSession.from_dict(json.loads(json.dumps(first.to_dict())))
    await within(writer.run("Go on.", session=restored))
    assert [message.content for message in await memory(agent)][:3] == ["Begin.", "Roses are red.", "Go on."]
    await within(writer.run("Without a session."))
    assert len(await memory(agent)) == 2


async def test_old_agent_whose_state_is_its_own_list_keeps_sessions_apart() -> None:
    notes = WorkflowParticipant(Notes())
    ann, bob = notes.create_session(), notes.create_session()
    assert (await within(notes.run("1", session=ann))).text == "1"
    assert (await within(notes.run("2", session=bob))).text == "2"
    assert (await within(notes.run("3", session=ann))).text == "1 3"


async def test_tokens_stream_from_one_framework_to_the_other() -> None:
    stream = WorkflowParticipant(old("writer", "Roses are red.", streams=True)).run("Write a poem.", stream=True)
    assert [update.text async for update in stream] == ["Roses ", "are ", "red."]
    assert (await stream.get_final_response()).text == "Roses are red."

    told = [message async for message in TeamParticipant(new("writer", "Roses are red.")).run_stream(task="-")]
    words = [message.content for message in told if isinstance(message, ModelClientStreamingChunkEvent)]
    assert words == ["Roses ", "are ", "red."]
    assert isinstance(told[-1], TaskResult)


async def test_cancellation_token_of_a_team_stops_the_new_agent() -> None:
    class SlowClient(ScriptedClient):
        begun, stopped = asyncio.Event(), asyncio.Event()

        async def _whole(self, answer: Any) -> ChatResponse[Any]:
            self.begun.set()
            try:
                return await asyncio.Future()
            finally:
                self.stopped.set()

    token = CancellationToken()
    agent = TeamParticipant(Agent(SlowClient("-"), name="slow"))
    turn = asyncio.create_task(agent.on_messages([], token))
    await within(SlowClient.begun.wait())
    token.cancel()
    await within(SlowClient.stopped.wait())
    with pytest.raises(asyncio.CancelledError):
        await within(turn)


async def test_agents_of_other_processes_migrate_one_at_a_time(cluster: Cluster) -> None:
    there, here = await cluster.pair()
    await agentchat.host(there, old("writer", "Roses are red.", "Violets are blue."))
    await agentchat.host(there, TeamParticipant(new("editor", "Not new.")))
    team = RoundRobinGroupChat([agentchat.RemoteAgent(here, name) for name in ("writer", "editor")], max_turns=2)
    result = await within(team.run(task="Write a poem."))
    assert [message.source for message in result.messages] == ["user", "writer", "editor"]

    await agent_framework.host(there, WorkflowParticipant(old("old_writer", "Roses are red.")))
    editor = new("new editor", "It will do.")
    await agent_framework.host(there, editor)
    remote: list[SupportsAgentRun] = [agent_framework.RemoteAgent(here, name) for name in ("old_writer", "new editor")]
    remote.append(WorkflowParticipant(agentchat.RemoteAgent(here, "writer")))
    outputs = (await within(SequentialBuilder(participants=remote).build().run("Write a poem."))).get_outputs()
    assert "Violets are blue." in str(outputs[-1])
    assert heard(editor, 0) == [(None, "Write a poem."), ("old_writer", "Roses are red.")]


@pytest.mark.parametrize("module", ["zmqagents.agent_framework", "zmqagents.migration"])
def test_missing_framework_is_an_error_that_says_how_to_install_it(
    monkeypatch: pytest.MonkeyPatch, module: str
) -> None:
    monkeypatch.setitem(sys.modules, "agent_framework", None)
    monkeypatch.delitem(sys.modules, module)
    with pytest.raises(ModuleNotFoundError, match=r"pip install .*\[agent"):
        importlib.import_module(module)
