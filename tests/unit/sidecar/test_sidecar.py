"""The sidecar's formats and its refusals. ``tests/dotnet`` runs it with C# processes."""

from __future__ import annotations

import json
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from autogen_core import RoutedAgent, TopicId

from tests.unit.protocol.vectors import FOLDER
from zmqagents import ConfigError, ZmqAgentRuntime
from zmqagents.runtime.serialization.content_types import JSON, TAGGED_JSON
from zmqagents.sidecar import setup
from zmqagents.sidecar.payloads import opaque
from zmqagents.sidecar.proxy import Result, invocation
from zmqagents.sidecar.service import Service

VECTORS = json.loads((FOLDER / "sidecar" / "invocations.json").read_text(encoding="utf-8"))


def payload(fields):
    return fields[0], fields[1], fields[2].encode()


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
def test_invocation_and_its_result_have_the_bytes_of_the_vector(vector):
    topic = vector["topic"] and TopicId(*vector["topic"])
    request = invocation(vector["state"], topic, opaque(*payload(vector["message"])))
    assert (request.type_name, request.data_content_type) == ("zmqagents.Invocation", "application/msgpack")
    assert request.payload.hex() == vector["request"]
    assert msgspec.msgpack.decode(bytes.fromhex(vector["result"]), type=Result) == Result(
        vector["new state"].encode(),
        payload(vector["response"]),
        [(topic_type, source, payload(event)) for topic_type, source, event in vector["events"]],
    )


def test_stored_message_loses_its_table_of_python_types_and_keeps_its_digits():
    message = opaque("Pay", TAGGED_JSON, b'{"value":{"sum":1.10,"to":["ann"]},"types":{"items":{"to":"set"}}}')
    assert (message.data_content_type, message.payload) == (JSON, b'{"sum":1.10,"to":["ann"]}')


async def test_sidecar_refuses_a_runtime_without_a_store():
    with pytest.raises(ConfigError, match="pass --state"):
        await anext(setup(ZmqAgentRuntime(discovery="none")))


async def test_sidecar_refuses_a_runtime_that_hosts_python_agents(tmp_path):
    runtime = ZmqAgentRuntime(discovery="none", state=f"sqlite://{tmp_path}/state.db")
    await RoutedAgent.register(runtime, "plain", lambda: RoutedAgent("plain"))
    with pytest.raises(ConfigError, match="a runtime of its own"):
        await anext(setup(runtime))


async def perform_without_a_message(action):
    runtime = AsyncMock(job=Mock(return_value=Mock(result=AsyncMock(return_value="paid"))))
    runtime.cancel_reminder.return_value = True
    request = json.dumps({"action": action, "agent": "ledger/1", "name": "pay"}).encode()
    return await Service(runtime).on_message_impl(opaque("dict", JSON, request), None)


async def test_only_the_actions_that_store_a_message_need_one():
    assert await perform_without_a_message("result") == "paid"
    assert await perform_without_a_message("cancel_reminder") is True
    for action in ("submit", "remind"):
        with pytest.raises(ValueError, match="needs a message"):
            await perform_without_a_message(action)
