"""A commit encodes only what has changed in a large state, and retains no copy of it."""

import gc
import json
import tracemalloc
from unittest import mock

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from zmqagents.runtime.serialization import state_blocks
from zmqagents.runtime.serialization.state_blocks import MAX_MISSES, PAUSE_STATES, StateEncoder

CHAT = AgentId("chat", "default")
SIZE_BYTES = 500_000


def messages(first=0):
    return [{"content": f"{number:1000}"} for number in range(first, first + SIZE_BYTES // 1_000)]


class Chat(RoutedAgent):
    def __init__(self):
        super().__init__("Chats")
        self.history = messages()

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> list:
        if message:
            self.history.append({"content": message})
        return self.history

    async def save_state(self):
        return {"tags": {"chat"}, "history": self.history}

    async def load_state(self, state):
        self.history = state["history"]


@pytest.fixture
def encoded(monkeypatch):
    """The sizes of the results of ``json.dumps``."""
    sizes = []

    def measured(value, dumps=json.dumps, **options):
        text = dumps(value, **options)
        sizes.append(len(text))
        return text

    monkeypatch.setattr(json, "dumps", measured)
    return sizes


async def test_append_encodes_little_and_the_next_host_has_everything(wired, tmp_path, encoded):
    host = await wired.host(Chat, state=f"sqlite:{tmp_path}/state.db")
    for text in "abc":
        encoded.clear()
        history = await host.send_message(text, CHAT)
    assert 0 < sum(encoded) < SIZE_BYTES / 10
    await host.stop()
    successor = await wired.host(Chat, state=f"sqlite:{tmp_path}/state.db")
    assert await successor.send_message("", CHAT) == history


@pytest.mark.parametrize("text", ["", "more"], ids=["reads", "appends"])
async def test_encoder_shares_its_bytes_with_the_stores_client(wired, tmp_path, text):
    host = await wired.host(Chat, state=f"sqlite:{tmp_path}/state.db")
    tracemalloc.start()
    try:
        for _ in range(4):
            await host.send_message(text, CHAT)
        gc.collect()
        copies = [trace for trace in tracemalloc.take_snapshot().traces if SIZE_BYTES < trace.size < 1.03 * SIZE_BYTES]
    finally:
        tracemalloc.stop()
    assert len(copies) == 1


@pytest.mark.parametrize("shape", [tuple, lambda items: {str(number): item for number, item in enumerate(items)}])
def test_change_in_a_tuple_or_dictionary_encodes_little(shape, encoded):
    history = messages()
    encoder = StateEncoder()
    encoder.encode({"context": {"history": shape(history)}}, 1)
    history[200]["content"] = "edited"
    encoded.clear()
    assert b"edited" in encoder.encode({"context": {"history": shape(history)}}, 1)
    assert sum(encoded) < SIZE_BYTES / 10


def test_encoder_pauses_while_everything_changes_and_then_tries_again(encoded):
    encoder = StateEncoder()
    with mock.patch.object(state_blocks, "encode_state", wraps=state_blocks.encode_state) as whole:
        for first in range(MAX_MISSES + PAUSE_STATES):
            encoder.encode({"history": messages(first)}, 1)
    assert whole.call_count == PAUSE_STATES
    for _ in range(2):
        encoded.clear()
        encoder.encode({"history": messages()}, 1)
    assert sum(encoded) < SIZE_BYTES / 10


def test_each_pause_is_longer_while_everything_keeps_changing():
    encoder = StateEncoder()
    with mock.patch.object(state_blocks, "_Writer", wraps=state_blocks._Writer) as divided:
        for number in range(4 * PAUSE_STATES):
            encoder.encode({"history": [number]}, 1)
    assert divided.call_count == 2 * MAX_MISSES
