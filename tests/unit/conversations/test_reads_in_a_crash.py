"""Reading a conversation succeeds even if its worker dies with the query, as long as another hosts the agent."""

import pytest

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.support.clusters import within
from tests.unit.runtime.activations.faulty_store import FaultyStore
from zmqagents.conversations import Conversation, host
from zmqagents.conversations.hosting.agent import ConversationAgent
from zmqagents.conversations.messages import ConversationQuery


@pytest.mark.parametrize("read", [Conversation.history, Conversation.pending, Conversation.shared_state])
async def test_next_host_responds_as_the_lost_one_would_have(wired, monkeypatch, read):
    store = FaultyStore()
    for _ in range(2):
        await host(await wired.host(state=store), PlainAgent(), name="support", adapter=PlainAdapter)
    caller = await wired.host()
    await caller.wait_for_agents("support", 2)
    chat = Conversation(caller, "support", "ann")
    await chat.send("Hello")
    undisturbed, asked, handle = await read(chat), [], ConversationAgent.on_message_impl

    async def die_once(agent, message, ctx):
        if isinstance(message, ConversationQuery):
            asked.append(agent.runtime)
            if len(asked) == 1:
                wired.kill(agent.runtime)
        return await handle(agent, message, ctx)

    monkeypatch.setattr(ConversationAgent, "on_message_impl", die_once)

    assert await within(read(chat)) == undisturbed
    assert len(set(asked)) == 2
