"""``host`` says that a checkpointer's encryption doesn't cover a conversation."""

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, MessagesState, StateGraph

from tests.support.clusters import within
from zmqagents.conversations import Conversation, host

pytestmark = pytest.mark.integration


class Reversal:
    def encrypt(self, plaintext):
        return "reversed", plaintext[::-1]

    def decrypt(self, ciphername, ciphertext):
        return ciphertext[::-1]


@pytest.mark.parametrize(("is_encrypted", "is_factory"), [(True, False), (True, True), (False, False)])
async def test_host_warns_once_if_the_checkpointer_encrypts(there, caplog, is_encrypted, is_factory):
    def make():
        saver = InMemorySaver(serde=EncryptedSerializer(Reversal()) if is_encrypted else None)
        graph = StateGraph(MessagesState).add_node("reply", lambda _: {"messages": [("ai", "Hello")]})
        return graph.add_edge(START, "reply").compile(checkpointer=saver)

    await host(there, make if is_factory else make(), name="nurse")
    for user in ("ann", "bob"):
        assert (await within(Conversation(there, "nurse", user).send("Hi"))).text == "Hello"
    assert sum("stored unencrypted" in message for message in caplog.messages) == is_encrypted
