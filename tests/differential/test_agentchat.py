"""Patterns from the manual of AgentChat."""

import asyncio
import io
import json
import uuid
from contextlib import aclosing

import PIL.Image
import pytest
from autogen_agentchat.agents import (
    AssistantAgent,
    BaseChatAgent,
    CodeExecutorAgent,
    MessageFilterAgent,
    MessageFilterConfig,
    PerSourceFilter,
    SocietyOfMindAgent,
    UserProxyAgent,
)
from autogen_agentchat.base import Response
from autogen_agentchat.conditions import (
    ExternalTermination,
    HandoffTermination,
    MaxMessageTermination,
    TextMentionTermination,
    TokenUsageTermination,
)
from autogen_agentchat.messages import HandoffMessage, MultiModalMessage, StructuredMessage, TextMessage
from autogen_agentchat.teams import (
    DiGraphBuilder,
    GraphFlow,
    MagenticOneGroupChat,
    RoundRobinGroupChat,
    SelectorGroupChat,
    Swarm,
)
from autogen_agentchat.tools import AgentTool, TeamTool
from autogen_core import CancellationToken, FunctionCall, Image
from autogen_core.code_executor import CodeExecutor, CodeResult
from autogen_core.memory import ListMemory, MemoryContent
from autogen_core.model_context import BufferedChatCompletionContext, UnboundedChatCompletionContext
from autogen_core.models import CreateResult, RequestUsage, SystemMessage, UserMessage
from autogen_core.tools import FunctionTool
from autogen_ext.models.cache import ChatCompletionCache
from autogen_ext.models.replay import ReplayChatCompletionClient
from pydantic import BaseModel

from tests.differential.harness import Patterns, Say, compare
from tests.differential.in_job import compare_recorded
from tests.differential.killing import compare_killed
from zmqagents.agentchat.adapter import AgentChatAdapter
from zmqagents.conversations import File, TextDelta, ToolCall, TurnResponse, Usage

pytestmark = pytest.mark.integration

INFO = {"vision": True, "function_calling": True, "json_output": True, "structured_output": True, "family": "unknown"}


class Model(ReplayChatCompletionClient):
    """Gives its replies in order, by the number of answers since the user's message. Then it repeats the last line.

    A reply is a text, a dictionary of tools and their arguments, or a function of the prompt that returns either.
    """

    def __init__(self, probe, *replies, name="model", thought=None):
        super().__init__([], model_info=INFO)
        self.probe, self.replies, self.name, self.thought = probe, replies, name, thought

    async def create(self, messages, *, tools=(), json_output=None, **_):
        prompt = [f"{getattr(one, 'source', one.type)}: {text_of(one.content)}" for one in messages]
        await self.probe.model([prompt, len(tools), bool(json_output)], self.name)
        start = max((n for n, line in enumerate(prompt) if line.startswith("user: ")), default=0)
        number = sum(one.type == "AssistantMessage" for one in messages[start:])
        reply = self.replies[number] if number < len(self.replies) else f"{self.name} saw {prompt[-1]}"
        reply = reply(prompt) if callable(reply) else reply
        if isinstance(reply, dict):  # as with a provider, a repeated call has a new id
            reply = [FunctionCall(uuid.uuid4().hex, json.dumps(given), tool) for tool, given in reply.items()]
        usage = RequestUsage(10, 1)
        return CreateResult(finish_reason="stop", content=reply, usage=usage, cached=False, thought=self.thought)

    async def create_stream(self, messages, **options):
        result = await self.create(messages, **options)
        for word in (result.content if isinstance(result.content, str) else self.thought or "").split(" "):
            if word:
                yield f"{word} "
        yield result


def text_of(content):
    if isinstance(content, Image):
        return f"<image {content.image.size} {content.image.getpixel((0, 0))}>"
    if isinstance(content, FunctionCall):
        return f"{content.name}({content.arguments})"
    if isinstance(content, list):
        return " & ".join(map(text_of, content))
    return getattr(content, "content", content)


def assistant(name, probe, *replies, **options):
    defaults = {"model_client_stream": True, "max_tool_iterations": 5, "system_message": None}
    return AssistantAgent(name, Model(probe, *replies, name=name), **defaults | options)


def tool(probe, name, error=None):
    async def run(item: str = "") -> str:
        await probe.tool(name, item=item)
        if error is not None:
            raise error
        return f"{name} {item} done"

    return FunctionTool(run, name, name=name)


def unhosted(agent):
    last = None

    async def take(turn):
        nonlocal last
        task = turn.text
        if turn.files:
            images = [Image(PIL.Image.open(io.BytesIO(file.content))) for file in turn.files]
            task = MultiModalMessage(content=[task, *images], source="user")
        elif isinstance(last, HandoffMessage):
            task = HandoffMessage(source="user", target=last.source, content=task)
        last = [event async for event in agent.run_stream(task=task)][-1].messages[-1]
        return TurnResponse(last.to_text(), last.content if isinstance(last, StructuredMessage) else None)

    return take


def streams_from(*sources):
    def check(parts):
        assert {part.source for part in parts[0] if isinstance(part, TextDelta | ToolCall)} == set(sources)

    return check


patterns = Patterns(AgentChatAdapter, unhosted, usage_per_call=Usage(10, 1))


# -- agents ------------------------------------------------------------------------------------------------------------


@patterns.add("Order tea", "And milk", is_killed=True, check_parts=streams_from(""))
def parallel_and_consecutive_tools(probe):
    def ship(item: str) -> str:
        probe.tool_sync("ship", item=item)
        return "shipped"

    model = Model(probe, {"pay": {"item": "a"}, "ship": {"item": "a"}}, {"pay": {"item": "b"}}, thought="Let me see")
    return AssistantAgent(
        "shop", model, tools=[tool(probe, "pay"), ship], model_client_stream=True, max_tool_iterations=5
    )


@patterns.add("Order tea")
def failing_tool(probe):
    tools = [tool(probe, "card", ConnectionError("declined")), tool(probe, "invoice")]
    return assistant("shop", probe, {"card": {}, "unknown": {}}, {"invoice": {}}, tools=tools)


@patterns.add("Order tea")
def reflection_without_streaming(probe):
    options = {"reflect_on_tool_use": True, "max_tool_iterations": 1, "model_client_stream": False}
    return assistant("shop", probe, {"pay": {}}, tools=[tool(probe, "pay")], **options)


class Verdict(BaseModel):
    is_approved: bool


@patterns.add("A taxi?")
def structured_output(probe):
    tools = [tool(probe, "rules")]
    return assistant("judge", probe, {"rules": {}}, '{"is_approved": true}', tools=tools, output_content_type=Verdict)


@patterns.add("one", "two", "three")
def memory_and_buffered_context(probe):
    memory = ListMemory(memory_contents=[MemoryContent(content="Uses metric units", mime_type="text/plain")])
    return assistant("weather", probe, memory=[memory], model_context=BufferedChatCompletionContext(3))


def picture():
    file = io.BytesIO()
    PIL.Image.new("RGB", (8, 6), "red").save(file, "JPEG")
    return File("image/jpeg", file.getvalue())


@patterns.add(Say("What is it?", files=(picture(),)), "And its colour?")
def image_input(probe):
    return assistant("eye", probe)


@patterns.add("card 4111")
def overridden_run_stream(probe):
    class Redacting(AssistantAgent):
        def run_stream(self, *, task=None, **options):
            return super().run_stream(task=task.replace("4111", "****"), **options)

    return Redacting("clerk", Model(probe))


@patterns.add("Hello")
def cached_client(probe):
    client = ChatCompletionCache(Model(probe, {"pay": {}}))
    return AssistantAgent("shop", client, tools=[tool(probe, "pay")], max_tool_iterations=2, model_client_stream=True)


@patterns.add("one", "two")
def context_that_summarizes_with_a_model(probe):
    class Summarizing(UnboundedChatCompletionContext):
        async def get_messages(self):
            messages = await super().get_messages()
            summary = await Model(probe, name="summarizer").create(messages)
            return [SystemMessage(content=summary.content), messages[-1]]

    return assistant("writer", probe, model_context=Summarizing())


@patterns.add("Transfer", "Again")
def tool_that_adds_to_the_context(probe):
    context = UnboundedChatCompletionContext()

    async def check() -> str:
        await probe.tool("check")
        await context.add_message(UserMessage(content="The account is frozen", source="bank"))
        return "checked"

    return assistant("teller", probe, {"check": {}}, " ".join, tools=[check], model_context=context)


# -- nested agents -----------------------------------------------------------------------------------------------------


@patterns.add("Settle it", "And the next", is_killed=True, check_parts=streams_from("", "clerk"))
def agent_as_tool(probe):
    clerk = assistant("clerk", probe, {"pay": {}}, tools=[tool(probe, "pay")])
    return assistant("boss", probe, {"clerk": {"task": "Pay"}}, tools=[AgentTool(clerk)])


@patterns.add("Publish")
def team_as_tool(probe):
    writer = assistant("writer", probe, {"save": {}}, tools=[tool(probe, "save")])
    team = RoundRobinGroupChat([writer, assistant("critic", probe)], max_turns=2)
    return assistant("editor", probe, {"desk": {"task": "Write"}}, tools=[TeamTool(team, "desk", "Writes")])


@patterns.add("Research")
def agents_created_in_a_tool(probe):
    async def research() -> str:
        agents = [assistant("scout", probe, {"buy": {"item": item}}, tools=[tool(probe, "buy")]) for item in "ab"]
        results = await asyncio.gather(
            *(agent.run(task=f"Find {item}") for agent, item in zip(agents, "ab", strict=True))
        )
        return " ".join(result.messages[-1].content for result in results)

    return assistant("lead", probe, {"research": {}}, tools=[research])


@patterns.add("Write", "Again")
def society_of_mind(probe):
    team = RoundRobinGroupChat([assistant("writer", probe), assistant("editor", probe)], max_turns=2)
    return SocietyOfMindAgent("mind", team, Model(probe, name="mind"))


# -- teams -------------------------------------------------------------------------------------------------------------


@patterns.add("A poem", "Another", check_parts=streams_from("poet", "critic"))
def round_robin_with_a_critic(probe):
    members = [assistant("poet", probe), assistant("critic", probe, "Shorter", "APPROVE")]
    return RoundRobinGroupChat(members, termination_condition=TextMentionTermination("APPROVE", ["critic"]))


@patterns.add("Plan")
def selector_that_shares_its_client(probe):
    def reply(prompt):
        is_selector = "role play" in prompt[0]
        return ("analyst" if "planner: ok" in prompt[0] else "planner") if is_selector else "ok"

    model = Model(probe, reply)
    members = [AssistantAgent(name, model, system_message=name) for name in ("planner", "analyst")]
    limit = TokenUsageTermination(max_total_token=22)
    return SelectorGroupChat(members, model, termination_condition=limit, allow_repeated_speaker=True)


@patterns.add("Refund my flight", "It is 507")
def swarm_with_a_handoff_to_the_user(probe):
    def refund_or_ask(prompt):
        return {"refund": {"item": "507"}} if "507" in prompt[-1] else {"transfer_to_user": {}}

    travel = assistant("travel", probe, {"transfer_to_refunds": {}}, handoffs=["refunds"])
    refunds = assistant("refunds", probe, refund_or_ask, "DONE", handoffs=["user"], tools=[tool(probe, "refund")])
    return Swarm([travel, refunds], termination_condition=HandoffTermination("user") | TextMentionTermination("DONE"))


@patterns.add("A paragraph", check_parts=streams_from("writer", "grammar", "style", "final"))
def graph_flow_with_parallel_editors(probe):
    writer, grammar, style = (assistant(name, probe) for name in ("writer", "grammar", "style"))
    sources = [PerSourceFilter(source=name, position="last", count=1) for name in ("grammar", "style")]
    final = MessageFilterAgent("final", assistant("final", probe), MessageFilterConfig(per_source=sources))
    builder = DiGraphBuilder().add_node(writer).add_node(grammar).add_node(style).add_node(final)
    builder.add_edge(writer, grammar).add_edge(writer, style).add_edge(grammar, final).add_edge(style, final)
    return GraphFlow(builder.get_participants(), builder.build())


@patterns.add("Find it")
def magentic_one(probe):
    def orchestrate(prompt):
        if "is_request_satisfied" not in prompt[-1]:
            return "noted"
        is_done = any(line.startswith("surfer: ") for line in prompt)
        answers = {"is_request_satisfied": is_done, "is_in_loop": False, "is_progress_being_made": True}
        answers |= {"next_speaker": "surfer", "instruction_or_question": "Search"}
        return json.dumps({name: {"answer": answer, "reason": ""} for name, answer in answers.items()})

    surfer = assistant("surfer", probe, {"search": {}}, tools=[tool(probe, "search")])
    return MagenticOneGroupChat([surfer], Model(probe, *[orchestrate] * 5))


@patterns.add("A poem")
def user_proxy_in_a_team(probe):
    async def read_input(prompt, token):
        return "APPROVE" if await probe.tool("input") else "Shorter"

    members = [assistant("poet", probe), UserProxyAgent("person", input_func=read_input)]
    return RoundRobinGroupChat(members, termination_condition=TextMentionTermination("APPROVE"))


@patterns.add("Work")
def tool_that_stops_its_team(probe):
    stop = ExternalTermination()

    async def finish() -> str:
        await probe.tool("finish")
        stop.set()
        return "finished"

    members = [assistant("worker", probe, {"finish": {}}, tools=[finish]), assistant("other", probe)]
    return RoundRobinGroupChat(members, termination_condition=stop | MaxMessageTermination(5))


@patterns.add("Compute")
def code_executor(probe):
    class Sandbox(CodeExecutor):
        async def execute_code_blocks(self, code_blocks, cancellation_token):
            await probe.tool("sandbox", code=code_blocks[0].code)
            return CodeResult(0, "42")

        async def start(self):
            pass

        stop = restart = start

    with pytest.warns(UserWarning, match="approval"):
        return CodeExecutorAgent("coder", Sandbox(), model_client=Model(probe, "```python\nprint(42)\n```"))


# -- custom agents -----------------------------------------------------------------------------------------------------


class Custom(BaseChatAgent):
    produced_message_types = (TextMessage,)

    def __init__(self, client, respond):
        super().__init__("custom", "Responds")
        self._model_client, self._respond = client, respond

    async def on_messages(self, messages, cancellation_token):
        text = await self._respond(self._model_client)
        return Response(chat_message=TextMessage(content=text, source=self.name))

    async def on_reset(self, cancellation_token):
        pass


def said(text):
    return [UserMessage(content=text, source="user")]


@patterns.add("Translate")
def parallel_model_calls_that_start_in_another_order(probe):
    async def respond(client):
        words = ["one", "two", "three"][:: -1 if probe.was_lost else 1]
        results = await asyncio.gather(*(client.create(said(word)) for word in words))
        return str(sorted(zip(words, (result.content for result in results), strict=True)))

    return Custom(Model(probe), respond)


@patterns.add("Hello", usage_per_call=None)
def fallback_after_a_broken_stream(probe):
    class Breaking(Model):
        async def create_stream(self, messages, **options):
            await self.create(messages)
            yield "Hel"
            raise ConnectionError("the stream broke")

    async def respond(client):
        try:
            return str([chunk async for chunk in Breaking(probe, name="primary").create_stream(said("Hi"))])
        except ConnectionError as error:
            chunks = [chunk async for chunk in client.create_stream(said(str(error)))]
            return (await client.create(said("".join(chunks[:-1])))).content

    return Custom(Model(probe), respond)


@patterns.add("Hello")
def fallback_after_a_timeout(probe):
    class Silent(Model):
        async def create(self, messages, **options):
            await asyncio.Event().wait()

    async def respond(client):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(Silent(probe).create(said("Hi")), 0.01)
        return (await client.create(said((await client.create(said("Hi"))).content))).content

    return Custom(Model(probe), respond)


@patterns.add("Hello", repeats=("dropped",), warning="repeats model( Model)?: its reader", usage_per_call=None)
def stream_that_its_reader_drops(probe):
    async def respond(client):
        async with aclosing(Model(probe, name="dropped").create_stream(said("Hi"))) as chunks:
            first = await anext(chunks)
        return (await client.create(said(first))).content

    return Custom(Model(probe), respond)


@patterns.add("Pay", repeats=("pay",), warning="repeats the tool 'pay'")
def custom_agent_that_calls_a_tool_itself(probe):
    async def respond(client):
        return (await client.create(said(await tool(probe, "pay").run_json({}, CancellationToken())))).content

    return Custom(Model(probe), respond)


@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_hosted_agent_behaves_as_unhosted(pattern):
    await compare(pattern)


async def test_hosted_agent_behaves_as_unhosted_through_sigkill(tmp_path):
    await compare_killed(patterns, tmp_path)


@pytest.mark.parametrize("pattern", [one for one in patterns if one.is_killed or "flow" in str(one)], ids=str)
async def test_recorded_run_equals_the_plain_one(pattern):
    await compare_recorded(pattern)


@pytest.mark.soak
@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_recorded_run_equals_the_plain_one_wherever_an_attempt_is_lost(pattern):
    await compare_recorded(pattern, everywhere=True)
