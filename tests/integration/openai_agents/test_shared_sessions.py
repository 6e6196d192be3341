"""The host warns if conversations share the session of an inner agent."""

from contextlib import ExitStack, closing

import pytest

pytest.importorskip("agents")

from agents import Agent, Model, ModelResponse, SQLiteSession, Usage, set_tracing_disabled
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage, ResponseOutputText

from tests.support.mistakes import SHARED_SESSION, messages_named
from zmqagents.conversations import Conversation, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

set_tracing_disabled(True)


class Delegating(Model):
    """Calls its tool once for each message, if it has one."""

    async def get_response(self, system_instructions, input, model_settings, tools, *arguments, **options):  # noqa: A002
        if tools and input[-1].get("role") == "user":
            call = {"name": "ask", "call_id": str(len(input)), "arguments": '{"input": "Hello"}'}
            return ModelResponse([ResponseFunctionToolCall(type="function_call", **call)], Usage(), None)
        text = ResponseOutputText(type="output_text", text="Noted.", annotations=[])
        message = ResponseOutputMessage(id="1", type="message", role="assistant", status="completed", content=[text])
        return ModelResponse([message], Usage(), None)

    def stream_response(self, *arguments, **options):
        raise NotImplementedError


@pytest.mark.parametrize(
    ("is_shared", "conversations", "warnings"),
    [(True, ["ann", "bob", "eve"], 1), (True, ["ann", "ann"], 0), (False, ["ann", "bob"], 0)],
)
async def test_session_that_conversations_share_is_named_once(runtime, caplog, is_shared, conversations, warnings):
    def desk():
        session = shared if is_shared else sessions.enter_context(closing(SQLiteSession("notes")))
        tool = Agent("clerk", model=Delegating()).as_tool("ask", "Asks the clerk", session=session)
        return Agent("desk", model=Delegating(), tools=[tool])

    with ExitStack() as sessions, closing(SQLiteSession("notes")) as shared:
        await host(runtime, desk, name="desk", stream=False)
        for conversation in conversations:
            await Conversation(runtime, "desk", conversation).send("Hello")
    assert len(messages_named(caplog, SHARED_SESSION)) == warnings
