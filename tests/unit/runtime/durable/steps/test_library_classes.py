"""A real library's class arrives equal and with equal types on every way, or its sender learns which field can't.

To cover another class, add a function to ``ARRIVING`` or ``REFUSED``.
"""

import json
import logging
from collections.abc import Iterable
from dataclasses import dataclass
from decimal import Decimal

import pytest
from anthropic import types as anthropic
from autogen_core import EVENT_LOGGER_NAME, AgentId, BaseAgent, TopicId, TypeSubscription, UnknownPayload
from google.protobuf import empty_pb2, struct_pb2, timestamp_pb2
from langchain_core import messages as langchain
from langchain_core.documents import Document
from openai.types.chat import ChatCompletion
from openai.types.responses import ResponseInputItemParam
from pydantic import BaseModel, ValidationError
from pydantic_ai import messages as pydantic_ai

from tests.support import library_values as values
from tests.support.clusters import eventually
from tests.support.library_values import NOON, OPENAI_CHAT, chat, contents_of, invoice
from tests.unit.runtime.durable.steps.scripts import Actor, after_a_wait
from zmqagents import CborSerializer, JsonSerializer, MsgpackSerializer, SerializationError, step
from zmqagents.runtime.serialization import ProtobufMessageSerializer

MIRROR = AgentId("mirror", "1")


class ResponsesPrompt(BaseModel):
    items: list[ResponseInputItemParam]


class GraphState(BaseModel):
    messages: list[langchain.BaseMessage]


class Feed(BaseModel):
    numbers: Iterable[int]


@dataclass
class History:
    messages: list[pydantic_ai.ModelMessage]


@dataclass
class Stamped:
    at: timestamp_pb2.Timestamp


def completion():
    message = {"role": "assistant", "content": None, "tool_calls": [values.REFUND]}
    choices = [{"index": 0, "finish_reason": "tool_calls", "message": message}]
    return ChatCompletion.construct(id="1", object="chat.completion", created=1, model="m", choices=choices)


def responses_prompt():
    text = {"type": "output_text", "text": "Done", "annotations": []}
    message = {"type": "message", "id": "1", "role": "assistant", "status": "completed", "content": [text]}
    reasoning = {"type": "reasoning", "id": "2", "summary": [{"type": "summary_text", "text": "Easy"}]}
    return ResponsesPrompt(items=[message, reasoning])


def claude_message():
    fields = {"id": "1", "type": "message", "model": "m", "usage": {"input_tokens": 1, "output_tokens": 2}}
    return anthropic.Message.construct(**fields, **values.ANTHROPIC_CHAT[1])


def claude_reply_in_prompt():
    return values.AnthropicPrompt(messages=[{"role": "assistant", "content": claude_message().content}])


def ai_message():
    return langchain.AIMessage("", id="1", tool_calls=[{"name": "refund", "args": {"order": 7}, "id": "1"}])


def graph_state():
    result = langchain.ToolMessage("Done", id="2", tool_call_id="1", artifact=(1, b"\xff"))
    return GraphState(messages=[ai_message(), result])


def model_response():
    return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("refund", {"order": 7}, "1")], timestamp=NOON)


def history():
    photo = pydantic_ai.BinaryContent(b"\xff", media_type="image/png")
    request = pydantic_ai.ModelRequest([pydantic_ai.UserPromptPart(["Look", photo], timestamp=NOON)])
    return History([request, model_response()])


ARRIVING = {
    "SQLModel row": invoice,
    "SQLModel row with bytes": lambda: values.Scan(id=1, price=Decimal(3), image=b"\xff"),
    "SQLModel without a table": lambda: values.Quote(price=Decimal(3), image=b"\xff"),
    "SQLModel with aliases": values.offer,
    "SQLModel with aliases in a model": lambda: values.Offers(offers=[values.offer()]),
    "SQLModel row with a model": lambda: values.Delivery(id=1, address=values.Address(postCode="1010")),
    "SQLModel rows in a list": lambda: [invoice(), invoice(due=None)],
    "SQLModel rows in a model": lambda: values.Reminder(invoices=[invoice()], by_name={"a": invoice()}, anything=None),
    "SQLModel row under Any": lambda: values.Reminder(invoices=[], by_name={}, anything={"a": invoice()}),
    "row and chats in a dataclass": lambda: values.Parcel(invoice(), chat(), chat().messages),
    "OpenAI chat": chat,
    "OpenAI chat in a list": lambda: [chat()],
    "OpenAI chat under Any": lambda: values.Reminder(invoices=[], by_name={}, anything=chat()),
    "OpenAI input items": responses_prompt,
    "OpenAI completion": completion,
    "Anthropic chat": lambda: values.AnthropicPrompt(messages=values.ANTHROPIC_CHAT),
    "Anthropic message": claude_message,
    "Anthropic blocks in a chat": claude_reply_in_prompt,
    "LangChain message": ai_message,
    "LangChain messages in a model": graph_state,
    "LangChain document": lambda: Document("Tea", id="1", metadata={"at": NOON}),
    "Pydantic AI response": model_response,
    "Pydantic AI history": history,
    "Protobuf": lambda: struct_pb2.Struct(fields={"tea": struct_pb2.Value(number_value=2)}),
}
REFUSED = {
    "at": lambda: Stamped(timestamp_pb2.Timestamp(seconds=7)),
    r"invoices.\[0\]": lambda: values.Reminder(invoices=[invoice(buyer=values.Buyer(id=1))], by_name={}, anything=None),
    "numbers": lambda: Feed(numbers=[1, 2]),
    r"messages.\[0\].\['content'\]": lambda: values.OpenAIPrompt(messages=[{"role": "user", "content": [{}]}]),
    r"\[1\].\['content'\]": lambda: chat().messages,
}


class Mirror(BaseAgent):
    """Keeps each message, and responds with a new one."""

    def __init__(self, seen, make):
        super().__init__("Keeps each message")
        self.seen, self.make = seen, make

    async def on_message_impl(self, message, ctx):
        self.seen.append(message)
        return self.make()


async def mirror(runtime, make, name="mirror"):
    seen = []
    await Mirror.register(runtime, name, lambda: Mirror(seen, make))
    await runtime.add_subscription(TypeSubscription("news", name))
    return seen


@pytest.fixture
async def host(start_host):
    return await start_host(Actor)


@pytest.fixture
def pair(wired, start_host):
    """Starts a caller and the host of a mirror. Returns the former, and the messages that arrive."""

    async def start(make):
        cls = type(make())
        host, caller = await start_host(Actor), await wired.host()
        for runtime in (caller, host):
            if cls is struct_pb2.Struct:
                runtime.add_message_serializer(ProtobufMessageSerializer(cls))
            elif cls is not list:
                runtime.add_message_serializer(JsonSerializer(cls))
        seen = await mirror(host, make)
        await caller.wait_for_agents("mirror")
        return caller, seen

    return start


@pytest.fixture(params=[logging.WARNING, logging.INFO], ids=["quiet", "logged"])
def _each_log_level(request, caplog):
    caplog.set_level(request.param, EVENT_LOGGER_NAME)


@pytest.mark.usefixtures("_each_log_level")
@pytest.mark.parametrize("make", ARRIVING.values(), ids=ARRIVING)
async def test_call_response_event_job_and_result_arrive_equal(pair, make, caplog):
    caller, seen = await pair(make)
    responses = [await caller.send_message(make(), MIRROR), await (await caller.submit(make(), MIRROR)).result()]
    await caller.publish_message(make(), TopicId("news", "1"))
    await eventually(lambda: len(seen) == 3)
    assert contents_of([*seen, *responses]) == [contents_of(make())] * 5
    assert "already been read" not in caplog.text


@pytest.mark.parametrize("serializer", [MsgpackSerializer, CborSerializer])
@pytest.mark.parametrize("name", [name for name in ARRIVING if "in a list" not in name and name != "Protobuf"])
def test_binary_formats_keep_it_too(serializer, name):
    message = ARRIVING[name]()
    codec = serializer(type(message))
    assert contents_of(codec.deserialize(codec.serialize(message))) == contents_of(ARRIVING[name]())


@pytest.mark.parametrize("make", ARRIVING.values(), ids=ARRIVING)
async def test_step_result_is_equal_in_a_replay_and_as_an_argument(host, make):
    async def load(_):
        result = await step("load", make)
        await step("use", lambda _: None, result)
        return contents_of(result)

    assert await after_a_wait(host, load) == (contents_of(make()),) * 2


@pytest.mark.parametrize(("field", "make"), REFUSED.items(), ids=range(len(REFUSED)))
async def test_sender_gets_an_error_that_names_the_field(pair, field, make):
    caller, seen = await pair(make)
    message = make()
    for send in (caller.send_message, caller.submit):
        with pytest.raises(SerializationError, match=f"can't be serialized: {field}: "):
            await send(message, MIRROR)
    assert not seen


# -- pydantic's iterators ------------------------------------------------------------------------------------------


def as_json(messages):
    return UnknownPayload("OpenAIPrompt", "application/json", json.dumps({"messages": messages}).encode())


@pytest.mark.usefixtures("_each_log_level")
async def test_chat_that_comes_as_json_keeps_its_strings_and_lists(pair):
    caller, seen = await pair(chat)
    await caller.send_message(as_json(OPENAI_CHAT), MIRROR)
    assert seen[0].messages == OPENAI_CHAT


@pytest.mark.usefixtures("_each_log_level")
async def test_invalid_block_that_comes_as_json_is_left_to_the_handler(pair):
    caller, seen = await pair(chat)
    await caller.send_message(as_json([{"role": "user", "content": [{"type": "video"}]}, *OPENAI_CHAT]), MIRROR)
    assert seen[0].messages[1:] == OPENAI_CHAT
    for _ in range(2):
        with pytest.raises(ValidationError):
            list(seen[0].messages[0]["content"])


@pytest.mark.usefixtures("_each_log_level")
async def test_local_call_and_all_local_subscribers_get_the_whole_chat(host):
    seen = [await mirror(host, chat, name) for name in ("mirror", "second")]
    response = await host.send_message(chat(), MIRROR)
    await host.publish_message(chat(), TopicId("news", "1"))
    await eventually(lambda: sum(map(len, seen)) == 3)
    assert contents_of([response, *seen[0], *seen[1]]) == [contents_of(chat())] * 4


async def test_logging_leaves_the_iterator_of_a_models_own_field_alone(host, caplog):
    caplog.set_level(logging.INFO, EVENT_LOGGER_NAME)
    seen = await mirror(host, str)
    await host.send_message(Feed(numbers=[1, 2]), MIRROR)
    assert next(seen[0].numbers) == 1


def test_chat_that_the_program_has_used_up_is_written_with_a_warning(caplog):
    prompt = responses_prompt()
    list(prompt.items[1]["summary"])
    JsonSerializer(ResponsesPrompt).serialize(prompt)
    assert "'summary' in a pydantic model is an iterator that has already been read" in caplog.text


@pytest.mark.parametrize("is_captured", [False, True])
async def test_step_that_sends_a_chat_does_not_change_the_arguments_of_the_next(host, is_captured):
    write = JsonSerializer(values.OpenAIPrompt).serialize

    async def send_twice(_):
        prompt = chat()
        for name in ("first", "second"):
            await (step(name, lambda: write(prompt)) if is_captured else step(name, write, prompt))
        return prompt.messages

    assert await after_a_wait(host, send_twice) == (OPENAI_CHAT, OPENAI_CHAT)


# -- Protobuf ------------------------------------------------------------------------------------------------------


async def test_protobuf_response_may_come_from_another_file(wired, host):
    await mirror(host, empty_pb2.Empty)
    caller = await wired.host()
    request = timestamp_pb2.Timestamp(seconds=7)
    host.add_message_serializer(ProtobufMessageSerializer(type(request)))
    assert await caller.send_message(request, MIRROR) == empty_pb2.Empty()
    assert await (await caller.submit(request, MIRROR)).result() == empty_pb2.Empty()
    raw = await caller.send_message(UnknownPayload("str", "application/json", b'"Hi"'), MIRROR)
    assert (type(raw), raw.type_name) == (UnknownPayload, "google.protobuf.Empty")
