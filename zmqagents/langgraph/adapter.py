"""Translates a turn into a run of a compiled graph. The state is its latest checkpoint."""

from __future__ import annotations

import base64
import json
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any, ClassVar, TypeAlias, cast

from langchain_core.messages import HumanMessage, convert_to_messages
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph import errors
from langgraph.channels import DeltaChannel
from langgraph.graph.state import CompiledStateGraph, StateGraph
from langgraph.pregel import Pregel
from langgraph.types import Command, Interrupt

from zmqagents.conversations import Adapter, File, InputRequest, TurnContext, TurnResponse, TurnResult
from zmqagents.conversations.messages import to_json
from zmqagents.errors import InvalidAnswerError
from zmqagents.langgraph.saver import TurnSaver
from zmqagents.langgraph.steps import NodeScope, PartCollector, current_scope, graphs_in, record_nodes

Graph: TypeAlias = Pregel[Any, Any, Any, Any]

BREAKPOINT = "breakpoint"  # the id of the request at interrupt_before or interrupt_after
STRUCTURED = "structured_response"  # the key under which create_agent returns its response_format
_INTERNAL = ("branch:", "join:", "__start__", "__pregel")  # the channels that are no keys of the state

_is_invalid_resume = getattr(errors, "is_invalid_resume", lambda _: False)  # earlier releases don't tell


class LangGraphAdapter(Adapter[Graph]):
    """The adapter for LangGraph. Subclass it for a graph with its own input, output or ``context``."""

    reviews_as_approvals: ClassVar[bool] = True
    """If False, a request of ``HumanInTheLoopMiddleware`` is a question, which takes all its kinds of decisions."""

    def __init__(self, agent: Graph) -> None:
        super().__init__(agent)
        record_nodes(agent)

    @classmethod
    def accepts(cls, agent: object) -> bool:
        """Return whether this is a compiled graph, or an ``@entrypoint``. Raises TypeError for an uncompiled one."""
        if isinstance(agent, StateGraph):
            raise TypeError("host() takes a compiled graph: pass graph.compile()")
        return isinstance(agent, Pregel)

    @property
    def name(self) -> str | None:
        """The name that was passed to ``compile`` or ``create_agent``."""
        return None if self.agent.name == "LangGraph" else self.agent.name

    def input_of(self, turn: TurnContext) -> Any:
        """Return the graph's input for a message: a ``HumanMessage`` if it has ``messages``, else the data or text."""
        given = turn.input
        if "messages" not in self.agent.channels:
            if given.files or (given.data is not None and given.text):
                raise ValueError("a graph without 'messages' takes either text or data, and no files")
            if (
                given.data is None
                and isinstance(self.agent, CompiledStateGraph)
                and "__root__" not in self.agent.channels
            ):
                raise ValueError("the graph's state has no 'messages': send its input as data={...}")
            return given.text if given.data is None else given.data
        text = "\n\n".join(filter(None, [given.text, "" if given.data is None else json.dumps(given.data)]))
        blocks: list[Any] = [{"type": "text", "text": text}] if text else []
        return {"messages": [HumanMessage([*blocks, *map(_block_of, given.files)] if given.files else text)]}

    def run_options(self, turn: TurnContext) -> Mapping[str, Any]:  # noqa: ARG002
        """Return further arguments for ``astream``, such as ``context`` or ``config``."""
        return {}

    def response_of(self, values: Any) -> TurnResponse:
        """Return the response for the graph's output: its last message as text, and all other keys as output."""
        if isinstance(values, str):
            return TurnResponse(values)
        if not isinstance(values, dict) or "messages" not in values:
            return TurnResponse(output=values)
        others = {key: value for key, value in values.items() if key != "messages"}
        kinds = ("ai",) if STRUCTURED in others else ("ai", "tool")  # a tool may return directly
        text = "".join(last.text for last in convert_to_messages(values["messages"][-1:]) if last.type in kinds)
        return TurnResponse(text, others.get(STRUCTURED, others or None))

    async def run(self, turn: TurnContext) -> TurnResult:
        """Run the graph until it ends or interrupts."""
        state, answers, thread_id = turn.state or {}, turn.input.answers, turn.identity.conversation
        if state and "checkpoints" not in state:
            raise ValueError("this conversation was stored by another framework: delete it, or use another name")
        if answers is not None and answers.get(BREAKPOINT) is False:
            return TurnResult(state["before"], TurnResponse())
        saver = self._new_saver()
        saver.restore(thread_id, state.get("checkpoints", {}))
        graph = self.agent.copy({"checkpointer": saver})
        config: RunnableConfig = {"configurable": {"thread_id": thread_id}}
        if answers is not None:
            await _check_waiting(graph, config, answers)
        current_scope.set(NodeScope(turn, saver))
        try:
            values, is_interrupted = await self._stream(graph, turn, config)
        except ValueError as error:
            if _is_invalid_resume(error):
                raise InvalidAnswerError(f"the answer doesn't match its response_schema: {error}") from None
            raise
        requests = []
        if is_interrupted:
            waiting = await graph.aget_state(config)
            requests = [request for interrupt in waiting.interrupts for request in self._requests_of(interrupt)]
            if waiting.next and not requests:
                requests = [_breakpoint_before(waiting.next, waiting.values)]
        namespaces = [name for name in saver.namespaces(thread_id) if requests or ":" not in name]
        result: dict[str, Any] = {"checkpoints": saver.snapshot(thread_id, namespaces)}
        if requests and requests[0].id == BREAKPOINT:
            result["before"] = state.get("before", state)
        return TurnResult(result, replace(self.response_of(values), requests=tuple(requests)))

    def _new_saver(self) -> TurnSaver:
        return TurnSaver(serde=getattr(self.agent.checkpointer, "serde", None))

    def _requests_of(self, interrupt: Interrupt) -> list[InputRequest]:
        return (list(_reviews_in(interrupt)) if self.reviews_as_approvals else []) or [_request_of(interrupt)]

    async def migrated(self, state: Any, convert: Callable[[Any], Awaitable[Any]]) -> Any:
        """Show ``migrate`` the keys of the graph's state with their values, except those of a ``DeltaChannel``."""
        if not state:
            return state
        saver, (*ancestors, latest) = self._new_saver(), state["checkpoints"][""]
        values = {
            name: saver.load(value)
            for name, value in latest["values"].items()
            if not name.startswith(_INTERNAL) and not isinstance(self.agent.channels.get(name), DeltaChannel)
        }
        latest = saver.with_values(latest, list(values), await convert(values))
        result = {"checkpoints": {**state["checkpoints"], "": [*ancestors, latest]}}
        return result | ({"before": await self.migrated(state["before"], convert)} if "before" in state else {})

    async def _stream(self, graph: Graph, turn: TurnContext, config: RunnableConfig) -> tuple[Any, bool]:
        """Returns the output, and whether the graph was interrupted."""
        options, answers = dict(self.run_options(turn)), turn.input.answers
        stream = graph.astream(
            self.input_of(turn) if answers is None else _resumption_of(answers),
            merge_configs(options.pop("config", None), config, {"callbacks": [PartCollector()]}),
            stream_mode=["values", "updates", "messages"],  # "messages" makes models stream
            output_keys=graph.output_channels,
            durability="exit",
            **options,
        )
        values, is_interrupted, is_structured = None, False, False
        async with aclosing(cast("Any", stream)) as chunks:
            async for mode, chunk in chunks:
                if isinstance(chunk, dict) and "__interrupt__" in chunk:
                    is_interrupted = True
                elif mode == "values":
                    values = chunk
                elif mode == "updates":
                    is_structured = is_structured or _writes_structured(list(chunk.values()))
        if isinstance(values, dict) and not is_structured:  # it is an earlier turn's
            values = {key: value for key, value in values.items() if key != STRUCTURED}
        return values, is_interrupted

    def unsupported(self) -> Iterator[str]:
        """Name the channels that need a checkpointer of their own kind."""
        for graph in graphs_in(self.agent):
            for name, channel in graph.channels.items():
                if type(channel).__name__ == "TranscriptChannel":
                    yield f"{name!r} is a TranscriptChannel; use add_messages or a DeltaChannel"

    def unrecorded(self) -> Iterator[str]:
        """Name what is recorded only as a whole."""
        for graph in graphs_in(self.agent):
            if not isinstance(graph, CompiledStateGraph):
                yield f"the tasks of the entrypoint {graph.name!r}"
            for name, node in graph.nodes.items():
                if node.subgraphs and getattr(node.bound, "func", None) is not None:
                    yield f"the nodes of the subgraph that the sync node {name!r} calls"


async def _check_waiting(graph: Graph, config: RunnableConfig, answers: Mapping[str, Any]) -> None:
    """LangGraph ignores an answer whose node a deploy has renamed or removed, and ends the run."""
    waiting = await graph.aget_state(config)
    known = {interrupt.id for interrupt in waiting.interrupts} | ({BREAKPOINT} if waiting.next else set())
    if not all(request_id.partition(" ")[0] in known for request_id in answers):
        raise InvalidAnswerError("the graph no longer has the node that asked: dismiss the conversation's requests")


def _writes_structured(update: Any) -> bool:
    if isinstance(update, list):
        return any(map(_writes_structured, update))
    return isinstance(update, dict) and update.get(STRUCTURED) is not None


def _block_of(file: File) -> dict[str, Any]:
    kind = file.media_type.partition("/")[0]
    block = {"type": kind if kind in ("audio", "image", "video") else "file", "mime_type": file.media_type}
    source = {"url": file.url} if file.content is None else {"base64": base64.b64encode(file.content).decode()}
    return {**block, **source, **({"extras": {"filename": file.name}} if file.name else {})}


def _request_of(interrupt: Interrupt) -> InputRequest:
    value, schema = interrupt.value, getattr(interrupt, "response_schema", None)
    text, arguments = (value, None) if isinstance(value, str) else ("", to_json(value))
    if schema is None:
        return InputRequest(interrupt.id, "question", text, None, arguments)
    if schema.get("type") == "boolean":
        return InputRequest(interrupt.id, "approval", text, None, arguments)
    return InputRequest(interrupt.id, "question", text, None, {"value": to_json(value), "response_schema": schema})


def _breakpoint_before(nodes: Sequence[str], values: Any) -> InputRequest:
    messages = values.get("messages", ()) if isinstance(values, dict) else ()
    calls = [call for last in messages[-1:] for call in getattr(last, "tool_calls", ())]
    arguments = {"tool_calls": [{"name": call["name"], "args": to_json(call["args"])} for call in calls]}
    text = f"Continue with {', '.join(dict.fromkeys(nodes))}?"
    return InputRequest(BREAKPOINT, "approval", text, None, arguments if calls else None)


def _reviews_in(interrupt: Interrupt) -> Iterator[InputRequest]:
    value = interrupt.value
    if _is_review(value):
        for index, action in enumerate(value["action_requests"]):
            text = action.get("description", "")
            yield InputRequest(f"{interrupt.id} {index}", "approval", text, action["name"], to_json(action["args"]))
    elif isinstance(value, dict) and value.get("type") == "tool_approval":  # the same middleware, asking per call
        text, arguments = value.get("description", ""), to_json(value.get("args"))
        yield InputRequest(f"{interrupt.id} call", "approval", text, value.get("name"), arguments)


def _is_review(value: Any) -> bool:
    """Whether it is a request of LangChain's ``HumanInTheLoopMiddleware`` that yes and no can answer."""
    if not isinstance(value, dict) or not value.get("action_requests"):
        return False
    reviews: Sequence[Any] = value.get("review_configs", ())
    return bool(reviews) and all({"approve", "reject"} <= set(review["allowed_decisions"]) for review in reviews)


def _resumption_of(answers: Mapping[str, Any]) -> Command[Any] | None:
    if BREAKPOINT in answers:
        return None
    resume: dict[str, Any] = {}
    for request_id in sorted(answers, key=lambda request_id: (len(request_id), request_id)):
        interrupt_id, _, index = request_id.partition(" ")
        decision = {"type": "approve" if answers[request_id] else "reject"}
        if index == "call":
            resume[interrupt_id] = decision
        elif index:
            resume.setdefault(interrupt_id, {"decisions": []})["decisions"].append(decision)
        else:
            resume[interrupt_id] = answers[request_id]
    return Command(resume=resume)
