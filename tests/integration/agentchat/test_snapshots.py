"""All that AgentChat ships is isolated, persisted and rolled back, also when the code has changed."""

import asyncio
import importlib
import inspect
import json
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from autogen_agentchat import agents, conditions, teams
from autogen_agentchat.agents import (
    AssistantAgent,
    BaseChatAgent,
    CodeExecutorAgent,
    MessageFilterAgent,
    MessageFilterConfig,
    PerSourceFilter,
    SocietyOfMindAgent,
)
from autogen_agentchat.base import Response
from autogen_agentchat.conditions import (
    HandoffTermination,
    MaxMessageTermination,
    SourceMatchTermination,
    TimeoutTermination,
)
from autogen_agentchat.messages import TextMessage
from autogen_agentchat.teams import DiGraphBuilder, GraphFlow, RoundRobinGroupChat, SelectorGroupChat, Swarm
from autogen_core import AgentId, FunctionCall, model_context
from autogen_core.model_context import (
    BufferedChatCompletionContext,
    HeadAndTailChatCompletionContext,
    TokenLimitedChatCompletionContext,
)
from autogen_core.models import CreateResult, RequestUsage, UserMessage
from autogen_ext.code_executors.local import LocalCommandLineCodeExecutor
from autogen_ext.models.replay import ReplayChatCompletionClient

from tests.integration.agentchat.test_turns import INFO, Trap, as_tool, assistant, in_function
from tests.integration.agentchat.test_turns import ask as run
from tests.support.clusters import eventually, within
from zmqagents import SerializationError, agentchat
from zmqagents.agentchat import RemoteAgent
from zmqagents.conversations import Conversation, TextDelta, host

pytestmark = pytest.mark.integration


class Witness(ReplayChatCompletionClient):
    """Notes each request in ``log``, fails once it is the last to see "fail", and responds as it is told."""

    def __init__(self, log, response="fine", *, fails=False):
        super().__init__([], model_info=INFO)
        self.log, self.response, self.fails = log, response, fails

    async def create(self, messages, **_):
        request = [str(message.content) for message in messages]
        self.log.append(request)
        if self.fails and "poison" in str(request):
            raise ConnectionError
        content = self.response(request) if callable(self.response) else self.response
        return CreateResult(finish_reason="stop", content=content, usage=RequestUsage(0, 0), cached=False)

    def count_tokens(self, messages, **_):
        return len(messages)


def member(log, name="a", *, fails=True, **options):
    return AssistantAgent(name, Witness(log, name, fails=fails), **options)


def pair(log):
    return [member(log, "a", fails=False), member(log, "b")]


def loop(log, names=("plan", "draft", "review", "publish")):
    members = {name: member(log, name, fails=name == "review") for name in names}
    graph = DiGraphBuilder()
    for one in members.values():
        graph.add_node(one)
    graph.add_edge(names[0], "draft", activation_group="first").add_edge("draft", "review")
    graph.add_edge("review", "draft", condition="review", activation_group="again")
    graph.add_edge("review", "publish", condition="approved")
    return GraphFlow(list(members.values()), graph.build(), termination_condition=SourceMatchTermination(["review"]))


def magentic(log):
    def orchestrate(request):
        answers = {"is_request_satisfied": request[-2:-1] == ["a"], "is_progress_being_made": True, "is_in_loop": False}
        answers |= {"instruction_or_question": "Go", "next_speaker": "a"}
        ledger = {key: {"reason": "", "answer": answer} for key, answer in answers.items()}
        return json.dumps(ledger) if "is_request_satisfied" in request[-1] else request[0][:400]

    return teams.MagenticOneGroupChat([member(log)], Witness(log, orchestrate))


def selector(log):
    context = BufferedChatCompletionContext(50, [UserMessage(content="Prefer b.", source="user")])
    return SelectorGroupChat(
        pair(log), Witness(log, "b"), max_turns=1, allow_repeated_speaker=True, model_context=context
    )


ONLY_USER = MessageFilterConfig(per_source=[PerSourceFilter(source="user")])
SHIPPED = {
    "AssistantAgent": member,
    "CodeExecutorAgent": lambda log: CodeExecutorAgent(
        "a", LocalCommandLineCodeExecutor(), model_client=Witness(log, fails=True), approval_func=print
    ),
    "MessageFilterAgent": lambda log: MessageFilterAgent("a", member(log), ONLY_USER),
    "SocietyOfMindAgent": lambda log: SocietyOfMindAgent(
        "a", RoundRobinGroupChat([member(log)], max_turns=1), Witness(log)
    ),
    "RoundRobinGroupChat": lambda log: RoundRobinGroupChat(pair(log), termination_condition=MaxMessageTermination(3)),
    "SelectorGroupChat": selector,
    "Swarm": lambda log: Swarm([member(log)], max_turns=1),
    "GraphFlow": loop,
    "MagenticOneGroupChat": magentic,
    "BufferedChatCompletionContext": lambda log: member(log, model_context=BufferedChatCompletionContext(3)),
    "HeadAndTailChatCompletionContext": lambda log: member(log, model_context=HeadAndTailChatCompletionContext(1, 2)),
    "TokenLimitedChatCompletionContext": lambda log: member(
        log, model_context=TokenLimitedChatCompletionContext(Witness([]), token_limit=4)
    ),
}
WITHOUT_HISTORY = {"UserProxyAgent", "UnboundedChatCompletionContext"}  # the latter is the default above


def test_every_shipped_class_is_audited():
    bases = (BaseChatAgent, teams.BaseGroupChat, model_context.ChatCompletionContext)
    classes = [
        one for module in (agents, teams, model_context) for one in vars(module).values() if inspect.isclass(one)
    ]

    assert {cls.__name__ for cls in classes if issubclass(cls, bases) and cls not in bases} == {
        *SHIPPED,
        *WITHOUT_HISTORY,
    }
    assert len(conditions.__all__) == 11  # gaps.py relies on each being stateless once it is reset


@pytest.mark.filterwarnings("ignore:Using LocalCommandLineCodeExecutor")
@pytest.mark.parametrize("shared", [True, False], ids=["object", "factory"])
@pytest.mark.parametrize("build", SHIPPED.values(), ids=SHIPPED)
async def test_model_sees_what_it_would_see_locally(cluster, store, build, shared):
    """Through another user's turn, a failed turn and a restart."""
    expected, log, seen = [], [], []
    local = build(expected)
    for texts in (["one", "poison", "two"], ["three", "four"]):
        runtime = await cluster.host(state=store)
        await host(runtime, build(log) if shared else lambda: build(log), name="desk")
        for text in texts:
            if text == "poison":
                await Conversation(runtime, "desk", "bob").send("secret")
                with pytest.raises((ConnectionError, RuntimeError)):
                    await Conversation(runtime, "desk", "ann").send(text)
                continue
            log.clear()
            await within(Conversation(runtime, "desk", "ann").send(text))
            await local.run(task=text)
            seen += log
        await within(runtime.close())

    assert seen == expected


async def test_context_and_condition_that_a_factory_reuses_are_not_shared(there):
    trap, context, condition = Trap(), BufferedChatCompletionContext(9), MaxMessageTermination(2)
    await host(there, lambda: AssistantAgent("a", assistant()._model_client, model_context=context))
    await host(
        there, lambda: RoundRobinGroupChat([assistant(before=trap.step)], name="b", termination_condition=condition)
    )
    for text in "xy":
        responses = [await Conversation(there, "a", name).send(name + text) for name in "12"]
    waiting = asyncio.create_task(Conversation(there, "b", "1").send("wait"))
    await eventually(lambda: trap.waiting)

    assert [response.text for response in responses] == ["1x 1y", "2x 2y"]
    assert (await Conversation(there, "b", "2").send("hi")).text == "hi"
    trap.released.set()
    assert (await waiting).text == "wait"


async def test_timeout_does_not_count_idle_time(there, monkeypatch):
    class Clock:
        monotonic = staticmethod(time.monotonic)

    monkeypatch.setattr("autogen_agentchat.conditions._terminations.time", Clock)
    until = MaxMessageTermination(2) | TimeoutTermination(3_600)
    await host(there, lambda: RoundRobinGroupChat([member([])], name="desk", termination_condition=until))
    for hours in (2, 4):
        Clock.monotonic = lambda hours=hours: time.monotonic() + hours * 3_600
        assert (await Conversation(there, "desk", "ann").send("hi")).text == "a"


async def test_text_answers_a_handoff_to_the_user(there):
    def respond(request):
        return "Refunded" if "17" in request[-1] else [FunctionCall("1", "{}", "transfer_to_user")]

    clerk = AssistantAgent("clerk", Witness([], respond), handoffs=["user"])
    await host(there, Swarm([clerk], name="desk", termination_condition=HandoffTermination("user"), max_turns=1))
    await there.send_message("My money, please", AgentId("desk", "ann"))

    assert await there.send_message("Order 17", AgentId("desk", "ann")) == "Refunded"


def round_robin(*names):
    return lambda log: RoundRobinGroupChat([member(log, name) for name in names], max_turns=2)


def swarm(*names):
    return lambda log: Swarm([member(log, name) for name in names], max_turns=1)


@pytest.mark.parametrize(
    ("old", "new", "speaker"),
    [
        (round_robin(*"ab"), round_robin(*"acb"), "c"),
        (round_robin(*"abc"), round_robin(*"ab"), "b"),
        (round_robin(*"abcd"), round_robin(*"bcd"), "d"),
        (swarm(*"ab"), swarm("b"), "b"),
        (round_robin(*"ab"), swarm(*"ab"), "a"),
        (loop, lambda log: loop(log, ("outline", "draft", "review", "publish")), "review"),
    ],
    ids=["added", "next removed", "earlier removed", "swarm", "other class", "graph"],
)
async def test_conversation_continues_when_the_members_change(cluster, store, old, new, speaker):
    log = []
    for build, text in ((old, "one"), (new, "two")):
        runtime = await cluster.host(state=store)
        await host(runtime, lambda build=build: build(log), name="desk")
        log.clear()
        response = await within(Conversation(runtime, "desk", "ann").send(text))
        await within(runtime.close())

    assert response.text == speaker
    assert any("one" in request for request in log)


class Clerk(BaseChatAgent):
    """Saves its messages as objects, beside whatever it is given."""

    produced_message_types = (TextMessage,)

    def __init__(self, extra=None, key="notes"):
        super().__init__("clerk", "")
        self.notes, self.extra, self.key = [], extra, key

    async def on_messages(self, messages, cancellation_token):
        self.notes += messages
        return Response(chat_message=TextMessage(content=" ".join(one.content for one in self.notes), source="clerk"))

    async def on_reset(self, cancellation_token):
        self.notes = []

    async def save_state(self):
        return {self.key: self.notes, "extra": self.extra}

    async def load_state(self, state):
        self.notes = state[self.key]


async def test_inner_agent_may_save_models(cluster, store):
    for text, remembered in ("one", "one"), ("two", "one two"):
        runtime = await cluster.host(state=store)
        await agentchat.host(runtime, lambda: assistant(tool=as_tool(Clerk())))
        assert await run(RemoteAgent(runtime, "desk", conversation="ann"), text) == remembered
        await within(runtime.close())


@pytest.mark.parametrize("wrap", [as_tool, in_function])
async def test_unstorable_state_of_an_inner_agent_fails_the_turn(there, wrap):
    await host(there, lambda: assistant(tool=wrap(Clerk(range(3)))))
    with pytest.raises(SerializationError, match=r"'clerk'.*\['extra'\]"):
        await within(Conversation(there, "desk", "ann").send("one"))


class Parrot(BaseChatAgent):
    produced_message_types = (TextMessage,)

    def __init__(self):
        super().__init__("parrot", "")
        self.model = Witness([])

    async def on_messages(self, messages, cancellation_token):
        return Response(chat_message=TextMessage(content=messages[-1].content, source=self.name))

    async def on_reset(self, cancellation_token):
        pass


class Mimic(Parrot):
    async def on_messages(self, messages, cancellation_token):
        self.last = messages[-1]
        return await super().on_messages(messages, cancellation_token)


@pytest.mark.parametrize(
    "around",
    [
        lambda inner: inner,
        lambda inner: RoundRobinGroupChat([inner], max_turns=1),
        lambda inner: MessageFilterAgent(
            "filter", inner, MessageFilterConfig(per_source=[PerSourceFilter(source="user")])
        ),
    ],
    ids=["alone", "team", "wrapped"],
)
async def test_custom_agent_that_may_remember_needs_save_state_or_a_factory(there, around):
    with pytest.raises(TypeError, match=r"Mimic 'parrot' has no save_state.* in last: .*factory"):
        await host(there, around(Mimic()), name="desk")
    await host(there, lambda: around(Mimic()), name="own")
    await host(there, around(Parrot()), name="shared")
    for name in "own", "shared":
        parts = [part async for part in Conversation(there, name, "ann").stream("Hi")]
        assert [part.text for part in parts if isinstance(part, TextDelta)] == ["Hi"]


async def test_reset_works_when_the_state_cannot_be_loaded(there):
    await agentchat.host(there, Clerk)
    ann = RemoteAgent(there, "clerk")
    await ann.load_state({"other": []})
    with pytest.raises(KeyError):
        await run(ann, "one")
    await ann.on_reset(None)

    assert await ann.save_state() == {"notes": [], "extra": None}


async def test_agent_that_a_tool_names_is_borrowed_only_while_the_tool_runs(there):
    trap, librarian = Trap(), assistant("librarian")
    await host(there, lambda: assistant(tool=in_function(librarian), before=trap.step))
    await Conversation(there, "desk", "ann").send("a")
    await run(librarian, "own")
    waiting = asyncio.create_task(Conversation(there, "desk", "bob").send("wait"))
    await eventually(lambda: trap.waiting)

    assert (await within(Conversation(there, "desk", "ann").send("b"))).text == "a b"
    assert await run(librarian, "more") == "own more"
    trap.released.set()
    assert (await waiting).text == "wait"


@pytest.mark.parametrize("serve", [host, agentchat.host], ids=["conversations", "agentchat"])
async def test_agent_whose_thread_is_in_a_service_is_refused(cluster, serve):
    openai = pytest.importorskip("autogen_ext.agents.openai")
    client = pytest.importorskip("openai").AsyncOpenAI(api_key="none", base_url="http://127.0.0.1:0")
    team = RoundRobinGroupChat([openai.OpenAIAssistantAgent("helper", "", client, "model", "")], name="desk")

    with pytest.raises(TypeError, match=r"OpenAIAssistantAgent 'helper' can't be isolated.*use an AssistantAgent"):
        await serve(cluster.make(), team)
    await client.close()


@pytest.fixture
def file_surfer(monkeypatch):
    """AutoGen's module, with a stand-in for its file converter, which would need a machine learning runtime."""

    def page(text):
        return SimpleNamespace(title=None, text_content=text)

    converter = SimpleNamespace(
        MarkItDown=lambda: SimpleNamespace(
            convert_local=lambda path: page(Path(path).read_text()),
            convert_stream=lambda stream, **_: page(stream.read().decode()),
        ),
        FileConversionException=OSError,
        UnsupportedFormatException=OSError,
    )
    monkeypatch.setitem(sys.modules, "markitdown", converter)
    return importlib.import_module("autogen_ext.agents.file_surfer")


async def test_file_surfer_has_a_history_and_a_page_per_conversation(cluster, store, tmp_path, file_surfer):
    (note := tmp_path / "note.txt").write_text("Ann's note")
    log = []

    def respond(request):
        return [FunctionCall("1", json.dumps({"path": str(note)}), "open_path")] if request[-1] == "open" else "fine"

    for turns in ([("ann", "open"), ("bob", "hi")], [("ann", "again")]):
        runtime = await cluster.host(state=store)
        await host(runtime, file_surfer.FileSurfer("files", Witness(log, respond), base_path=str(tmp_path)))
        for user, text in turns:
            await within(Conversation(runtime, "files", user).send(text))
        await within(runtime.close())

    assert [("open" in request, "note.txt" in str(request)) for request in log[1:]] == [(False, False), (True, True)]
