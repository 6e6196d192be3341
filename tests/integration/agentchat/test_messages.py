"""Every AgentChat message arrives as it was sent."""

import datetime as dt

import PIL.Image
import pytest
from autogen_agentchat import messages as m
from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_core import FunctionCall, Image
from autogen_core.code_executor import CodeBlock, CodeResult
from autogen_core.memory import MemoryContent, MemoryMimeType
from autogen_core.models import AssistantMessage, FunctionExecutionResult, RequestUsage
from autogen_ext.models.replay import ReplayChatCompletionClient
from pydantic import BaseModel, Field, SecretStr

from tests.conformance.speakers import Speaker
from tests.support.clusters import within
from zmqagents.agentchat import RemoteAgent, host
from zmqagents.agentchat.wire import read, write

pytestmark = pytest.mark.integration


class Risk(BaseModel):
    level: str = Field("low", alias="riskLevel")
    detail: str | bytes | dt.date | None = None
    key: SecretStr | None = None


CALL, RESULT = FunctionCall("1", "{}", "f"), FunctionExecutionResult(content="", name="f", call_id="1")
ORDINARY = [
    m.TextMessage(source="a", content='"$types"', models_usage=RequestUsage(1, 2), metadata={"$types": "x"}),
    m.StopMessage(source="a", content="stop"),
    m.HandoffMessage(source="a", target="b", content="", context=[AssistantMessage(content=[CALL], source="a")]),
    m.ToolCallSummaryMessage(source="a", content="", tool_calls=[CALL], results=[RESULT]),
    m.ToolCallRequestEvent(source="a", content=[CALL]),
    m.ToolCallExecutionEvent(source="a", content=[RESULT]),
    m.CodeGenerationEvent(source="a", content="", retry_attempt=0, code_blocks=[CodeBlock("1", "python")]),
    m.CodeExecutionEvent(source="a", retry_attempt=0, result=CodeResult(0, "1")),
    m.UserInputRequestedEvent(source="a", request_id="1"),
    m.ModelClientStreamingChunkEvent(source="a", content="wo"),
    m.ThoughtEvent(source="a", content="hm"),
    m.SelectSpeakerEvent(source="a", content=["b"]),
    m.StructuredMessage[Risk](source="a", content=Risk(), format_string="{level}"),
]
BEYOND_PLAIN_JSON = [
    m.TextMessage(source="a", content="half an emoji: \ud83d"),
    m.StructuredMessage[Risk](source="a", content=Risk(riskLevel="high", detail=dt.date(2020, 1, 2), key="secret")),
    m.StructuredMessage(source="a", content=Risk(detail=b"\xff")),
    *(
        m.MemoryQueryEvent(source="a", content=[MemoryContent(content=content, mime_type=MemoryMimeType.TEXT)])
        for content in ("tea", b"\xff", {"box": (1, 2)})
    ),
]


@pytest.mark.parametrize("message", ORDINARY + BEYOND_PLAIN_JSON, ids=lambda message: type(message).__name__)
def test_message_arrives_equal(message):
    assert read(write(message)) == message


@pytest.mark.parametrize("message", ORDINARY, ids=lambda message: type(message).__name__)
def test_message_is_written_and_read_as_its_plain_json(message):
    key, text = write(message)
    assert type(message).model_validate_json(text) == message
    assert read((key, message.model_dump_json(round_trip=True))) == message


class Count(BaseModel):
    count: int


def test_structured_message_needs_only_its_content_class():
    key = f"autogen_agentchat.messages:StructuredMessage[{__name__}:Count]"
    assert read((key, '{"source": "a", "content": {"count": 1}}')).content == Count(count=1)


async def test_conversation_with_a_captioned_picture_survives_a_restart(cluster, store):
    agent = RemoteAgent(await cluster.host(), "eye")
    picture = Image(PIL.Image.new("RGB", (4, 4), "red"))
    model = ReplayChatCompletionClient(["A square.", "Red."])
    model.model_info["vision"] = True
    for task in (m.MultiModalMessage(content=["What is it?", picture], source="user"), "Which colour?"):
        there = await cluster.host(state=store)
        await host(there, AssistantAgent("eye", model))
        await within(agent.run(task=task))
        await within(there.close())
    caption, seen = model.create_calls[-1]["messages"][1].content
    assert (caption, seen.to_base64()) == ("What is it?", picture.to_base64())


async def test_aliased_field_survives_in_the_state_of_a_team(there, here):
    verdict = m.StructuredMessage[Risk](source="judge", content=Risk(riskLevel="high"))
    speakers = [Speaker("judge", lambda _: verdict), Speaker("clerk", lambda clerk: clerk.text(clerk.heard[1]))]
    await host(there, RoundRobinGroupChat(speakers, name="court", max_turns=1, custom_message_types=[type(verdict)]))
    ann = RemoteAgent(here, "court")
    results = [await within(agent.run(task="Well?")) for agent in (ann, RemoteAgent(here, "court"), ann)]
    assert results[-1].messages[-1].content == verdict.to_text()
