"""A commit leaves a large state's plain data to orjson, and retains no copy of it."""

import gc
import json
import tracemalloc

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

CHAT = AgentId("chat", "default")
SIZE_BYTES = 500_000


def messages():
    return [{"content": f"{number:1000}"} for number in range(SIZE_BYTES // 1_000)]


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


async def test_append_leaves_little_to_the_slow_encoder_and_the_next_host_has_everything(wired, tmp_path, encoded):
    host = await wired.host(Chat, state=f"sqlite:{tmp_path}/state.db")
    for text in "abc":
        encoded.clear()
        history = await host.send_message(text, CHAT)
    assert 0 < sum(encoded) < SIZE_BYTES / 10
    await host.stop()
    successor = await wired.host(Chat, state=f"sqlite:{tmp_path}/state.db")
    assert await successor.send_message("", CHAT) == history


@pytest.mark.parametrize("text", ["", "more"], ids=["reads", "appends"])
async def test_host_retains_one_encoding_of_the_state(wired, tmp_path, text):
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
