"""What a model provider's SDK returns can be a step's result, and is the same in a replay."""

from __future__ import annotations

import subprocess
import sys
from collections import OrderedDict
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel, Field

from tests.support.timeouts import DEADLINE_S
from tests.unit.runtime.durable.steps.scripts import after_a_wait, signalled, warnings_of
from zmqagents import step, wait_for_signal
from zmqagents.errors import SerializationError
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.registry import PayloadRegistry

pytestmark = [pytest.mark.slow, pytest.mark.real_clock]  # the SDKs take seconds to import, and use threads

REPLAY = """
import asyncio, sys, msgspec
from tests.unit.runtime.durable.steps.model_responses import REQUESTS
from tests.unit.runtime.durable.steps.test_model_responses import new_codec

stored = msgspec.msgpack.decode(sys.stdin.buffer.read())
replayed = {name: new_codec().decode_own(*one) for name, one in stored.items()}  # before any request
for name, request in REQUESTS.items():
    assert replayed[name] == asyncio.run(request()), name
"""


class Report(BaseModel):
    response: Any
    pages: int = 1
    token: str = Field("", exclude=True)


@dataclass
class Message:
    text: str = ""


@pytest.fixture
def sdk():
    return import_module("tests.unit.runtime.durable.steps.model_responses")


def new_codec():
    return Codec(PayloadRegistry(), ExceptionRegistry(), 1 << 20)


async def test_responses_are_replayed_and_listed_unchanged(host, sdk):
    runs = []

    async def asking(agent):
        runs.append({name: await step(name, request) for name, request in sdk.REQUESTS.items()})
        await step("use", len, runs[-1])
        await wait_for_signal("go")

    job = await signalled(host, asking)
    assert not await warnings_of(job)
    first, replayed = runs
    listed = {one.name: one.result for one in await job.steps()}
    for name, response in first.items():
        assert response == replayed[name] == listed[name], name
        if isinstance(response, BaseModel):
            assert response.to_dict(warnings=False) == replayed[name].to_dict(warnings=False), name
    assert type(replayed["a message"].parsed) is type(replayed["messages parsed"].parsed_output) is sdk.City
    assert first["chat parsed"]._request_id == first["messages"]._request_id == "req-1"


async def test_new_process_replays_responses_before_its_first_request(sdk):
    responses = {name: await request() for name, request in sdk.REQUESTS.items()}
    stored = {name: (new_codec().encode_own(one)[0], type(one).__module__) for name, one in responses.items()}
    run = partial(subprocess.run, check=True, timeout=2 * DEADLINE_S, cwd=Path(__file__).parents[5])
    run([sys.executable, "-c", REPLAY], input=msgspec.msgpack.encode(stored))


async def test_valid_response_keeps_the_ordinary_stored_form(sdk):
    for response in (await sdk.chat(), await sdk.responses(), await sdk.messages()):
        assert new_codec().encode_own(response) == (new_codec().encode(response), "")


async def test_model_around_a_response_is_validated_and_keeps_its_secrets(sdk):
    response = await sdk.parsed_chat()
    payload, _ = new_codec().encode_own(Report(response=response, token="hunter2"))
    assert b"hunter2" not in payload[2]
    assert new_codec().decode_own(payload, __name__) == Report(response=response)
    with pytest.raises(SerializationError, match="pages"):
        new_codec().encode_own(Report.model_construct(response=response, pages="many"))


async def test_parsed_output_is_never_dropped_silently(sdk):
    message = await sdk.parsed_message()
    with pytest.raises(SerializationError):
        new_codec().encode_own([message, OrderedDict(a=message)])


async def test_response_may_have_the_name_of_a_message_class(sdk):
    codec, response = new_codec(), await sdk.messages()
    stored_earlier, _ = new_codec().encode_own(response)
    codec.encode(Message())
    for payload in (codec.encode_own(response)[0], stored_earlier):
        assert codec.decode_own(payload, type(response).__module__) == response


async def test_class_of_the_application_does_not_stand_in_for_a_missing_sdk(sdk):
    (name, content_type, body), _ = new_codec().encode_own(await sdk.messages(changes={"stop_reason": "tired"}))
    with pytest.raises(SerializationError, match="not loaded"):
        new_codec().decode_own((name, content_type, body.replace(b"anthropic.types.message:", b"absent:")), "")


async def test_unread_stream_is_refused_with_advice(host, sdk):
    async def streaming(agent):
        with pytest.raises(SerializationError, match=r"model_dump.*read a stream"):
            await step("model", sdk.chat, stream=True)

    await after_a_wait(host, streaming)
