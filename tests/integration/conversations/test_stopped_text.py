"""A turn that is stopped and kept has the text that its user has read, in the history and in the next prompt."""

import asyncio
import json
from contextlib import aclosing
from itertools import count

import pytest
from autogen_core.models import CreateResult, RequestUsage

from tests.integration.conversations import real_clients
from tests.integration.conversations.real_clients import Shop
from tests.support.clusters import within
from tests.support.strict_provider import ANSWER, HALFWAY, PREAMBLE, THOUGHT, StrictProvider
from zmqagents.conversations import Conversation, TextDelta, TurnContext, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CLOSING = TurnContext.closing
need = pytest.importorskip


@pytest.fixture
async def shop(there):
    provider = StrictProvider()
    yield Shop(Conversation(there, "shop", "ann"), provider)
    await provider.close()


async def stop_after(text, shop, *replies):
    """Stop a turn once it has streamed this text, and send another message. Returns the texts that the first shows."""
    turn, read = await shop.submit(*replies), ""
    async with aclosing(turn.parts()) as parts:
        while text not in read:
            part = (await within(anext(parts))).message
            read += part.text if isinstance(part, TextDelta) else ""
    assert await within(turn.cancel(keep=True))
    await within(shop.chat.send("And now?"))
    return [said.text for said in (await shop.chat.history())[1].messages if said.kind == "text" and not said.internal]


@pytest.mark.parametrize("calls", [[], [["pay"]]], ids=["at once", "after a tool"])
@pytest.mark.parametrize(
    ("framework", "api"),
    [
        pytest.param(framework, api, marks=[] if api == apis[1] else pytest.mark.soak)
        for framework, apis in real_clients.APIS.items()
        for api in apis
    ],
)
async def test_model_gets_each_shown_text_once_and_no_reasoning(shop, there, framework, api, calls):
    fields = {"model_client_stream": True} if framework is real_clients.agentchat else {}
    await host(there, framework(api, shop.provider.url, *shop.tools(), **fields), name="shop", reasoning=True)
    assert await stop_after(ANSWER, shop, *calls, HALFWAY) == [PREAMBLE] * len(calls) + [ANSWER]
    prompt = shop.provider.prompts[-1]
    assert json.dumps(f"{ANSWER}\n\n{CLOSING}") in prompt
    assert (prompt.count(ANSWER), prompt.count(PREAMBLE)) == (1, len(calls))
    assert THOUGHT not in prompt.rpartition("Receipt 4711")[2]  # a finished response keeps its own


async def test_run_that_streams_by_itself_has_the_text_once(shop, there):
    async def read_events(_, events):
        async for _event in events:
            pass

    agent = real_clients.pydantic_ai("completions", shop.provider.url, *shop.tools())
    await host(there, agent, name="shop", options=lambda _: {"event_stream_handler": read_events})
    assert await stop_after(ANSWER, shop, HALFWAY) == [ANSWER]
    assert shop.provider.prompts[-1].count(ANSWER) == 1


async def test_graph_adds_only_what_its_unfinished_subgraph_has_shown(shop, there):
    graphs, seen = need("langgraph.graph"), []
    model = real_clients.chat_model("completions", shop.provider.url)

    def chain(*nodes):
        return graphs.StateGraph(graphs.MessagesState).add_sequence(nodes).set_entry_point(nodes[0].__name__).compile()

    async def greet(state):
        seen[:] = [message.text for message in state["messages"]]
        return {"messages": [("ai", (await model.ainvoke("Greet.")).text)]}

    async def whisper(_):
        return {"messages": [("ai", "An internal note.")]}

    async def answer(_):
        return {"messages": [await model.ainvoke("Answer.")]}

    await host(there, chain(greet, ("inner", chain(whisper, answer))), name="shop")
    assert await stop_after(ANSWER, shop, ["pay"], HALFWAY) == [PREAMBLE, ANSWER]
    assert seen == ["Please.", PREAMBLE, f"{ANSWER}\n\n{CLOSING}", "And now?"]


async def test_graph_that_is_stopped_between_rapid_tokens_keeps_them(shop, there):
    prompts = []

    class Counter(need("langchain_core.language_models").FakeListChatModel):
        def _call(self, messages, *_, **__):
            prompts.append([message.text for message in messages])
            return ANSWER

        async def _astream(self, *_, **__):
            for number in count():
                chunk = need("langchain_core.messages").AIMessageChunk(f"{number} ")
                yield need("langchain_core.outputs").ChatGenerationChunk(message=chunk)
                await asyncio.sleep(0)

    await host(there, need("langchain.agents").create_agent(Counter(responses=[])), name="shop")
    [text] = await stop_after("0 1 2 ", shop)
    assert prompts == [["Please.", f"{text.strip()}\n\n{CLOSING}", "And now?"]]


# -- AgentChat, whose clients stream reasoning as text -----------------------------------------------------------------


def assistant(chunks, prompts, content=None, **attributes):
    """Return an agent whose model streams these chunks. Without a final ``content``, its first call then stalls."""

    class Model(need("autogen_ext.models.replay").ReplayChatCompletionClient):
        async def create_stream(self, messages, **_):
            prompts.append([message.content for message in messages[1:]])
            for chunk in chunks:
                yield chunk
            if content is None and len(prompts) == 1:
                await asyncio.Event().wait()
            yield CreateResult(finish_reason="stop", content=content or "", usage=RequestUsage(1, 1), cached=False)

    model = Model([])
    vars(model).update(attributes)
    return need("autogen_agentchat.agents").AssistantAgent("shop", model, model_client_stream=True)


@pytest.mark.parametrize(
    ("chunks", "thinking", "kept"),
    [
        (["<think>Hmm", "</think>", "No."], "disabled", ["No."]),
        (["<think>", "Hmm", "</think>", "No."], "disabled", ["No."]),
        (["Hmm", "No."], "enabled", []),
    ],
)
async def test_agentchat_keeps_no_reasoning(shop, there, chunks, thinking, kept):
    prompts = []
    await host(there, assistant(chunks, prompts, _raw_config={"thinking": {"type": thinking}}), name="shop")
    assert await stop_after("No.", shop) == kept
    assert prompts[-1] == ["Please.", "\n\n".join([*kept, CLOSING]), "And now?"]


@pytest.mark.parametrize(
    ("chunks", "family", "content"),
    [
        (["<think>Hmm", "No."], "unknown", "No."),
        (["\n", "<think>Hmm", "</think>", "No."], "unknown", "\nNo."),
        (["<think>", "Hmm", "</think>", "No."], "r1", "No."),
        (["<think>", "Hmm", "</think>", "No."], "unknown", "<think>Hmm</think>No."),
    ],
)
async def test_agentchat_shows_exactly_the_text_of_its_response(shop, there, chunks, family, content):
    await host(there, assistant(chunks, [], content, _model_info={"family": family, "vision": False}), name="shop")
    assert "".join([part.text async for part in shop.chat.stream("Hi") if isinstance(part, TextDelta)]) == content
    assert [said.text for said in (await shop.chat.history())[1].messages] == [content]
