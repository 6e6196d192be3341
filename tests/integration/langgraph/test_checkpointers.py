"""``host`` replaces a graph's checkpointer only if the conversations stay as durable and as secret."""

import sqlite3
from contextlib import closing
from functools import partial

import pytest
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver, PersistentDict
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import MessagesState

from tests.integration.langgraph.graphs import chain
from zmqagents import ConfigError
from zmqagents.conversations import Conversation, host
from zmqagents.langgraph import LangGraphAdapter

pytestmark = pytest.mark.integration


class Reversal:
    def encrypt(self, plaintext):
        return "reversed", plaintext[::-1]

    def decrypt(self, ciphername, ciphertext):
        return ciphertext[::-1]


class Renamed(InMemorySaver):
    pass


class Mirroring(InMemorySaver):
    def put(self, *args):
        raise AssertionError("it would also write to a file")


class Wrapper(BaseCheckpointSaver):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner


def counting(saver):
    return chain(
        MessagesState, {"checkpointer": saver}, a=lambda state: {"messages": [("ai", f"{len(state['messages'])}")]}
    )


def encrypting():
    return InMemorySaver(serde=EncryptedSerializer(Reversal()))


@pytest.fixture
def durable():
    with closing(sqlite3.connect(":memory:")) as connection:
        yield SqliteSaver(connection)


async def test_durable_checkpointer_needs_a_store(here, there, durable, tmp_path):
    in_file = InMemorySaver(factory=partial(PersistentDict, filename=str(tmp_path / "chats")))
    for graph in (*map(counting, [durable, Wrapper(durable), Mirroring(), in_file]), lambda: counting(durable)):
        with pytest.raises(ConfigError, match=r"Set `state`.*without the checkpointer"):
            await host(here, graph, name="nurse")
    await host(there, counting(durable), name="nurse")


async def test_checkpointer_in_memory_needs_no_store(cluster):
    runtime = await cluster.host()
    for number, saver in enumerate([None, InMemorySaver(), Renamed(), Wrapper(InMemorySaver()), encrypting()]):
        await host(runtime, counting(saver), name=f"nurse{number}")
        assert (await Conversation(runtime, f"nurse{number}", "ann").send("Hi")).text == "1"


async def test_checkpointer_of_a_subgraph_is_unused_even_unhosted_and_so_needs_no_store(cluster, durable):
    graph = chain(MessagesState, inner=counting(durable))
    graph.invoke({"messages": "Hi"}, {"configurable": {"thread_id": "ann"}})
    assert list(durable.list(None)) == []
    await host(await cluster.host(), graph, name="nurse")


async def test_encrypting_checkpointer_is_refused(there):
    for graph in (counting(encrypting()), counting(Wrapper(encrypting())), lambda: counting(encrypting())):
        with pytest.raises(ConfigError, match=r"plain text.*without the checkpointer"):
            await host(there, graph, name="nurse")


async def test_adapter_can_accept_the_loss_to_read_encrypted_conversations(hosted):
    class Accepting(LangGraphAdapter):
        def lost_guarantee(self, *, has_store):
            return None

    chat = await hosted(counting(encrypting()), adapter=Accepting)
    assert [(await chat.send("Hi")).text for _ in range(2)] == ["1", "3"]
