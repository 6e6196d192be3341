"""An inner agent's session serves one user, or one conversation."""

import uuid
from contextlib import ExitStack, closing, nullcontext

import pytest

pytest.importorskip("agents")

from agents import Agent, Model, ModelResponse, Runner, SQLiteSession, Usage, function_tool, set_tracing_disabled
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage, ResponseOutputText

from zmqagents import User
from zmqagents.conversations import Conversation, current_turn, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

set_tracing_disabled(True)


class Delegating(Model):
    """Calls its tool once for each message, if it has one."""

    calls = 0

    async def get_response(self, system_instructions, input, model_settings, tools, *arguments, **options):  # noqa: A002
        self.calls += 1
        if tools and input[-1].get("role") == "user":
            call = {"name": "ask", "call_id": str(len(input)), "arguments": '{"input": "Hello"}'}
            return ModelResponse([ResponseFunctionToolCall(type="function_call", **call)], Usage(), None)
        text = ResponseOutputText(type="output_text", text="Noted.", annotations=[])
        message = ResponseOutputMessage(id="1", type="message", role="assistant", status="completed", content=[text])
        return ModelResponse([message], Usage(), None)

    def stream_response(self, *arguments, **options):
        raise NotImplementedError


class OwnSession:
    session_id, session_settings = "notes", None

    async def get_items(self, limit=None):
        return []

    async def add_items(self, items):
        pass

    pop_item = clear_session = get_items


class ScopedSession(OwnSession):
    async def get_items(self, limit=None, *, wrapper=None):
        return []

    async def add_items(self, items, *, wrapper=None):
        pass

    pop_item = clear_session = get_items


def refused_if(is_refused):
    return pytest.raises(TypeError, match="'clerk' has the messages of another") if is_refused else nullcontext()


@pytest.mark.parametrize(
    ("turns", "is_refused"),
    [
        ("a: b:", True),
        ("a:ann b:bob", True),
        ("ann: b:ann", True),
        ("a:ann b:ann b:bob", True),
        ("a:ann a:bob b:ann", True),
        ("a: a:", False),
        ("a:ann b:ann", False),
        ("a:ann a:bob", False),
    ],
)
async def test_session_serves_one_user_or_one_conversation(runtime, turns, is_refused):
    async def send(conversation, user):
        await Conversation(runtime, "desk", conversation).send("Hello", user=User(user) if user else None)

    *earlier, last = (turn.split(":") for turn in turns.split())
    clerk = Agent("clerk", model=Delegating())
    with closing(SQLiteSession("notes")) as session:
        await host(
            runtime, Agent("desk", model=Delegating(), tools=[clerk.as_tool("ask", "", session=session)]), name="desk"
        )
        for turn in earlier:
            await send(*turn)
        with refused_if(is_refused):
            await send(*last)
    assert clerk.model.calls == len(earlier) + (not is_refused)


@pytest.mark.parametrize(
    ("memory", "is_refused"),
    [("file", True), ("server", True), ("own class", True), ("own id", False), ("new", False), ("scoped", False)],
)
async def test_tool_cannot_hide_that_its_run_would_read_another_conversation(runtime, tmp_path, memory, is_refused):
    own, scoped, on_server = OwnSession(), ScopedSession(), uuid.uuid4().hex

    def sqlite(*arguments):
        return {"session": sessions.enter_context(closing(SQLiteSession(*arguments)))}

    options = {
        "file": lambda: sqlite("notes", tmp_path / "notes.db"),
        "server": lambda: {"conversation_id": on_server},
        "own class": lambda: {"session": own},
        "own id": lambda: sqlite(current_turn().conversation, tmp_path / "notes.db"),
        "new": lambda: sqlite("notes"),
        "scoped": lambda: {"session": scoped},
    }

    @function_tool
    async def ask(input: str):  # noqa: A002
        try:
            return (await Runner.run(clerk, input, **options[memory]())).final_output
        except TypeError:
            return "The clerk is out."

    clerk = Agent("clerk", model=Delegating())
    with ExitStack() as sessions:
        await host(runtime, Agent("desk", model=Delegating(), tools=[ask]), name="desk")
        await Conversation(runtime, "desk", "ann").send("Hello")
        with refused_if(is_refused):
            await Conversation(runtime, "desk", "bob").send("Hello")
    assert clerk.model.calls == (1 if is_refused else 2)
