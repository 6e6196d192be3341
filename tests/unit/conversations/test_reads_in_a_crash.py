"""Reading a conversation succeeds even if its worker dies with the query, as long as another hosts the agent."""

import pytest

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.support.clusters import node_of, within
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import PeerLost
from zmqagents.conversations import Conversation, host
from zmqagents.conversations.formats import ConversationExport
from zmqagents.conversations.hosting.agent import ConversationAgent
from zmqagents.conversations.messages import ConversationQuery
from zmqagents.runtime.calls.patience import ABSENT_HOST_S
from zmqagents.runtime.inspection.summaries import StateSummaries


async def begun_chat(wired, agent, hosts, **options):
    store = MemoryRecordStore(RecordData())
    for _ in range(hosts):
        await host(await wired.host(state=store), agent, name="support", **options)
    caller = await wired.host()
    await caller.wait_for_agents("support", hosts)
    chat = Conversation(caller, "support", "ann")
    await chat.send("Hello")
    return chat


@pytest.fixture
def kill_first_reader(wired, monkeypatch):
    """Arms the crash, and returns the list of the workers that are asked from then on."""
    asked, handle = [], ConversationAgent.on_message_impl

    async def die_once(agent, message, ctx):
        if isinstance(message, ConversationQuery | ConversationExport):
            asked.append(agent.runtime)
            if len(asked) == 1:
                wired.kill(agent.runtime)
        return await handle(agent, message, ctx)

    def arm():
        monkeypatch.setattr(ConversationAgent, "on_message_impl", die_once)
        return asked

    return arm


@pytest.mark.parametrize("read", [Conversation.history, Conversation.pending, Conversation.shared_state])
async def test_next_host_responds_as_the_lost_one_would_have(wired, kill_first_reader, read):
    chat = await begun_chat(wired, PlainAgent(), hosts=2, adapter=PlainAdapter)
    undisturbed, asked = await read(chat), kill_first_reader()

    assert await within(read(chat)) == undisturbed
    assert len(set(asked)) == 2


@pytest.mark.slow
async def test_next_host_exports_what_the_lost_one_would_have(wired, kill_first_reader):
    pydantic_ai = pytest.importorskip("pydantic_ai")
    chat = await begun_chat(wired, pydantic_ai.Agent("test"), hosts=2)
    undisturbed, asked = await chat.export_messages(), kill_first_reader()

    assert await within(chat.export_messages()) == undisturbed != []
    assert len(set(asked)) == 2


async def test_next_host_reads_the_title(wired, monkeypatch):
    asked, read_labels = [], StateSummaries._labels

    async def die_once(summaries, agents):
        asked.append(workers[summaries._view.node])
        if len(asked) == 1:
            wired.kill(asked[0])
        return await read_labels(summaries, agents)

    monkeypatch.setattr(StateSummaries, "_labels", die_once)
    chat = await begun_chat(wired, PlainAgent(), hosts=2, adapter=PlainAdapter)
    workers = {node_of(runtime): runtime for runtime in wired._made}
    await chat.update(title="Refund")

    assert (await within(chat.labels())).title == "Refund"
    assert len(set(asked)) == 2


async def test_read_reports_the_crash_if_no_host_is_left(wired, kill_first_reader):
    chat = await begun_chat(wired, PlainAgent(), hosts=1, adapter=PlainAdapter)
    kill_first_reader()

    with pytest.raises(PeerLost) as raised:
        await within(chat.history(), ABSENT_HOST_S + 5)  # in virtual time
    assert "and died" in str(raised.value.__cause__)
