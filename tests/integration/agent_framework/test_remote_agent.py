"""Remotely hosted Agent Framework agents behave like local ones."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any

import pytest
from pydantic import BaseModel

pytest.importorskip("agent_framework_orchestrations")

from agent_framework import (
    Agent,
    AgentSession,
    ChatResponseUpdate,
    Content,
    FileCheckpointStorage,
    HistoryProvider,
    Message,
    SupportsAgentRun,
    tool,
)
from agent_framework.exceptions import ChatClientException
from agent_framework.orchestrations import ConcurrentBuilder, GroupChatBuilder, SequentialBuilder
from autogen_core import AgentId
from autogen_core.exceptions import UndeliverableException

from examples.agent_framework_workflow.scripted import ScriptedClient
from tests.support.agents import Echo
from tests.support.clusters import Cluster, within
from zmqagents import ZmqAgentRuntime
from zmqagents.agent_framework import RemoteAgent, host

pytestmark = pytest.mark.integration

ANSWERS = ("Roses are red.", "Violets are blue.", "Sugar is sweet.")


class Reason(BaseModel):
    text: str = ""


class Verdict(BaseModel):
    good: bool
    reason: Reason | None = None


def agent(name: str, *answers: str | Content, **settings: Any) -> Agent[Any]:
    return Agent(ScriptedClient(*answers), name=name, description=f"{name} knows", **settings)


def asked(one: Agent[Any]) -> list[tuple[list[Message], dict[str, Any]]]:
    """The messages and options of each request to the agent's model."""
    assert isinstance(one.client, ScriptedClient)
    return one.client.asked


def texts(session: AgentSession) -> list[str]:
    """What stands in a session's history."""
    return [message.text for message in session.state["in_memory"]["messages"]]


@pytest.fixture
async def pair(cluster: Cluster) -> tuple[ZmqAgentRuntime, ZmqAgentRuntime]:
    return await cluster.pair()


async def test_remote_agent_is_an_agent_with_the_description_of_its_own(
    pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime],
) -> None:
    await host(pair[0], agent("Research Agent", *ANSWERS))
    remote = await within(RemoteAgent(pair[1], "Research Agent"))
    assert isinstance(remote, SupportsAgentRun)
    assert (remote.name, remote.description) == ("Research Agent", "Research Agent knows")
    response = await within(remote.run("Write a poem."))
    assert response.text == "Roses are red."
    assert response.messages[0].author_name == "Research Agent"


async def test_response_streams_as_tokens_followed_by_the_full_result(
    pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime],
) -> None:
    await host(pair[0], agent("poet", *ANSWERS))
    stream = RemoteAgent(pair[1], "poet").run("Write a poem.", stream=True)
    words = [update.text async for update in stream]
    assert [word for word in words if word] == ["Roses ", "are ", "red."]
    assert (await stream.get_final_response()).text == "Roses are red."


@pytest.mark.parametrize("streamed", [False, True])
async def test_session_behaves_as_with_a_local_agent(
    pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime], *, streamed: bool
) -> None:
    there, here = agent("poet", *ANSWERS), agent("poet", *ANSWERS)
    await host(pair[0], there)
    sessions = []
    for one in (RemoteAgent(pair[1], "poet"), here):
        session = one.create_session(session_id="s")
        for question in ("Begin.", "Go on."):
            if streamed:
                await within(one.run(question, stream=True, session=session).get_final_response())
            else:
                await within(one.run(question, session=session))
        sessions.append(session)
    assert texts(sessions[0]) == texts(sessions[1])
    assert len(texts(sessions[0])) == 4
    assert [[message.text for message in asked(one)[1][0]] for one in (there, here)] == [texts(sessions[0])[:3]] * 2


async def test_turn_carries_only_new_messages(
    pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime], monkeypatch: pytest.MonkeyPatch
) -> None:
    await host(pair[0], agent("poet", *ANSWERS))
    remote = RemoteAgent(pair[1], "poet")
    session = remote.create_session()
    session.state["in_memory"] = {"messages": [Message("user", [f"{number} " * 100]) for number in range(500)]}
    sizes = []
    stream = pair[1].stream

    def measured(message: Any, *arguments: Any, **named: Any) -> Any:
        sizes.append(len(json.dumps(message.session.state)))
        return stream(message, *arguments, **named)

    monkeypatch.setattr(pair[1], "stream", measured)
    for _ in range(3):
        await within(remote.run("Go on.", session=session))
    assert sizes[0] > 100_000
    assert sizes[1:] == [2, 2]
    assert len(texts(session)) == 506


async def test_host_annotations_on_old_messages_return_without_the_messages(
    pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime],
) -> None:
    class Notes(HistoryProvider):
        """Marks the first message in its place, as the framework's compaction does."""

        async def get_messages(self, session_id: str | None, *, state: Any = None, **kwargs: Any) -> list[Message]:
            return []

        async def save_messages(
            self, session_id: str | None, messages: Any, *, state: Any = None, **kwargs: Any
        ) -> None:
            kept = state.setdefault("messages", [])
            kept.extend(messages)
            kept[0].additional_properties["turns"] = len(kept) // 2

    await host(pair[0], agent("poet", *ANSWERS, context_providers=[Notes("notes", load_messages=False)]))
    remote = RemoteAgent(pair[1], "poet")
    session = remote.create_session()
    for _ in range(3):
        await within(remote.run("Go on.", session=session))
    kept = session.state["notes"]["messages"]
    assert (len(kept), kept[0].additional_properties) == (6, {"turns": 3})


async def test_restored_session_continues_where_it_stopped(pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime]) -> None:
    poet = agent("poet", *ANSWERS)
    await host(pair[0], poet)
    remote = RemoteAgent(pair[1], "poet")
    session = remote.create_session()
    await within(remote.run("Begin.", session=session))
    saved = json.dumps(session.to_dict())
    await within(remote.run("This is forgotten.", session=session))
    restored = AgentSession.from_dict(json.loads(saved))
    await within(remote.run("Go on.", session=restored))
    assert [message.text for message in asked(poet)[2][0]] == ["Begin.", "Roses are red.", "Go on."]
    assert texts(restored) == ["Begin.", "Roses are red.", "Go on.", "Sugar is sweet."]
    await within(remote.run("The first one goes on, too.", session=session))
    assert len(texts(session)) == 6


async def test_session_survives_the_process_of_its_agent(cluster: Cluster) -> None:
    first = await cluster.host()
    await host(first, agent("poet", *ANSWERS))
    caller = await cluster.host()
    remote = RemoteAgent(caller, "poet")
    session = remote.create_session()
    await within(remote.run("Begin.", session=session))
    await within(first.stop())
    heir = agent("poet", "I remember.")
    await host(await cluster.host(), heir)
    assert (await within(remote.run("Go on.", session=session))).text == "I remember."
    assert [message.text for message in asked(heir)[0][0]] == ["Begin.", "Roses are red.", "Go on."]


async def test_structured_output_and_options_reach_the_model(pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime]) -> None:
    judge = agent("judge", '{"good": true}')
    await host(pair[0], judge)
    options = {"response_format": Verdict, "temperature": 0.5}
    response = await within(RemoteAgent(pair[1], "judge").run("Is it good?", options=options))
    assert response.value == Verdict(good=True)
    given = asked(judge)[0][1]
    assert (given["temperature"], given["response_format"]["properties"]["good"]["type"]) == (0.5, "boolean")
    reason = given["response_format"]["$defs"]["Reason"]
    assert (reason["required"], reason["additionalProperties"]) == (["text"], False)


def seller(sold: list[str], name: str = "seller") -> Agent[Any]:
    """Sells a boat, once that is approved."""

    @tool(approval_mode="always_require")
    def sell(article: str) -> str:
        """Sells an article."""
        sold.append(article)
        return "sold"

    call = Content.from_function_call(call_id="1", name="sell", arguments='{"article": "boat"}')
    return agent(name, call, "It is sold.", tools=[sell])


async def test_remote_tool_runs_after_local_approval(
    pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime],
) -> None:
    sold: list[str] = []
    await host(pair[0], seller(sold))
    remote = RemoteAgent(pair[1], "seller")
    session = remote.create_session()
    asks = await within(remote.run("Sell the boat.", session=session))
    (request,) = asks.user_input_requests
    assert request.function_call is not None
    assert (request.function_call.name, sold) == ("sell", [])
    reply = Message("user", [request.to_function_approval_response(approved=True)])
    assert (await within(remote.run(reply, session=session))).text == "It is sold."
    assert sold == ["boat"]


async def test_workflow_asks_for_the_approval_that_its_remote_agent_needs(
    pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime],
) -> None:
    sold: list[str] = []
    await host(pair[0], seller(sold))
    workflow = sequential([RemoteAgent(pair[1], "seller")])
    (request,) = (await within(workflow.run("Sell the boat."))).get_request_info_events()
    assert sold == []
    approval = {request.request_id: request.data.to_function_approval_response(approved=True)}
    assert "It is sold." in str((await within(workflow.run(responses=approval))).get_outputs()[-1])
    assert sold == ["boat"]


async def test_hosted_workflow_waits_for_its_approval(pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime]) -> None:
    sold: list[str] = []
    await host(pair[0], lambda: sequential([seller(sold)]).as_agent(name="shop"))
    remote = RemoteAgent(pair[1], "shop")
    session = remote.create_session()
    (request,) = (await within(remote.run("Sell the boat.", session=session))).user_input_requests
    assert sold == []
    reply = Message("user", [request.to_function_approval_response(approved=True)])
    assert "It is sold." in (await within(remote.run(reply, session=session))).text
    assert sold == ["boat"]
    assert (await within(remote.run("Sell another one.", session=session))).user_input_requests


def sequential(participants: list[Any]) -> Any:
    return SequentialBuilder(participants=participants).build()


def concurrent(participants: list[Any]) -> Any:
    return ConcurrentBuilder(participants=participants).build()


def group_chat(participants: list[Any]) -> Any:
    names = [one.name for one in participants]
    return GroupChatBuilder(
        participants=participants,
        selection_func=lambda state: names[state.current_round % len(names)],
        max_rounds=4,
        output_from="all",
    ).build()


async def run_workflow(workflow: Any, *, streamed: bool) -> list[str]:
    """What it puts out."""
    if streamed:
        return [str(event.data) async for event in workflow.run("Discuss.", stream=True) if event.type == "output"]
    return [str(output) for output in (await workflow.run("Discuss.")).get_outputs()]


@pytest.mark.parametrize("streamed", [False, True])
@pytest.mark.parametrize("build", [sequential, concurrent, group_chat])
async def test_workflow_output_is_the_same_with_remote_and_local_agents(
    pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime], build: Callable[[list[Any]], Any], *, streamed: bool
) -> None:
    names = ("ann", "bob")
    local, hosted = ([agent(name, f"{name} agrees.", f"{name} objects.") for name in names] for _ in range(2))
    for one in hosted:
        await host(pair[0], one)
    remote = [RemoteAgent(pair[1], name) for name in names]
    outputs = [await within(run_workflow(build(some), streamed=streamed)) for some in (local, remote)]
    assert "agrees" in "".join(outputs[0])
    assert sorted(outputs[0]) == sorted(outputs[1])  # sorted, as concurrent agents may stream in any order
    heard = [
        [[(message.author_name, message.text) for message in messages] for messages, _ in asked(one)]
        for one in (*local, *hosted)
    ]
    assert heard[:2] == heard[2:]
    assert all(heard)


async def test_workflow_resumes_from_a_checkpoint(pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime], tmp_path: Any) -> None:
    await host(pair[0], agent("ann", "Ann was here."))
    bob = agent("bob", "Bob was here.")
    await host(pair[0], bob)
    storage = FileCheckpointStorage(tmp_path)

    def build() -> Any:
        remote = [RemoteAgent(pair[1], name) for name in ("ann", "bob")]
        return SequentialBuilder(participants=remote, checkpoint_storage=storage).build()

    workflow = build()
    first = await within(workflow.run("Who was here?"))
    checkpoints = sorted(await storage.list_checkpoints(workflow_name=workflow.name), key=lambda one: one.timestamp)
    again = await within(build().run(checkpoint_id=checkpoints[1].checkpoint_id))
    assert str(again.get_outputs()[-1]) == str(first.get_outputs()[-1])
    assert len(asked(bob)) == 2


async def test_whole_workflow_is_hosted_as_one_agent(pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime]) -> None:
    def team() -> Any:
        return sequential([agent("ann", "Ann agrees."), agent("bob", "Bob agrees.")]).as_agent(name="team")

    with pytest.raises(TypeError, match=r"give host\(\) a function"):
        await host(pair[0], team())
    await host(pair[0], team)
    remote = RemoteAgent(pair[1], "team")
    assert "Bob agrees." in (await within(remote.run("Discuss.", session=remote.create_session()))).text
    stream = remote.run("Discuss.", stream=True)
    assert "Bob agrees." in (await within(stream.get_final_response())).text


async def test_reader_that_stops_a_stream_stops_the_model(pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime]) -> None:
    class EndlessClient(ScriptedClient):
        ended = asyncio.Event()

        async def _words(self, answer: Any) -> Any:
            try:
                while True:
                    yield ChatResponseUpdate(role="assistant", contents=[Content.from_text("more")])
            finally:
                self.ended.set()

    await host(pair[0], Agent(EndlessClient("-"), name="endless"))
    async with RemoteAgent(pair[1], "endless").run("Go on.", stream=True) as stream:
        async for update in stream:
            assert update.text == "more"
            break
    await within(EndlessClient.ended.wait())
    assert (await stream.get_final_response()).text == "more"


async def test_exceptions_of_the_framework_keep_their_class(pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime]) -> None:
    class BrokenClient(ScriptedClient):
        async def _whole(self, answer: Any) -> Any:
            raise ChatClientException("the model is away")

    await host(pair[0], Agent(BrokenClient("-"), name="broken"))
    with pytest.raises(ChatClientException, match="the model is away"):
        await within(RemoteAgent(pair[1], "broken").run("Hello?"))


async def test_hosted_agent_responds_to_plain_text_from_any_caller(
    pair: tuple[ZmqAgentRuntime, ZmqAgentRuntime],
) -> None:
    await host(pair[0], agent("poet", *ANSWERS))
    assert await within(pair[1].send_message("Write a poem.", AgentId("poet", "default"))) == "Roses are red."


async def test_misuse_gives_errors_that_say_what_to_do(cluster: Cluster) -> None:
    there, here = await cluster.pair(Echo, discovery_timeout_s=0.1)
    await host(there, agent("Research Agent", "-"))
    with pytest.raises(ValueError, match="already exists"):
        await host(there, agent("Research_Agent", "-"))
    with pytest.raises(ValueError, match="an agent with a name"):
        await host(there, Agent(ScriptedClient("-")))
    await within(here.wait_for_agents("Research_Agent"))
    with pytest.raises(LookupError, match="'Research Agent' and 'Research_Agent' both map to"):
        await within(RemoteAgent(here, "Research_Agent").run("-"))
    with pytest.raises(UndeliverableException, match="nobody"):
        await within(RemoteAgent(here, "nobody").run("-"))
    with pytest.raises(TypeError, match=r"not a hosted agent of Agent Framework"):
        await within(RemoteAgent(here, "echo").run("-"))
    with pytest.raises(TypeError, match=r"not a hosted agent of Agent Framework"):
        await within(RemoteAgent(here, "echo").run("-", stream=True).get_final_response())
    with pytest.raises(TypeError, match="tools run where"):
        RemoteAgent(here, "Research Agent").run("-", options={"tools": [print]})
