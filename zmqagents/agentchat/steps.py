"""Makes each model call and tool call of a hosted agent a step. AgentChat has no hook for that, hence private names."""
# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, nullcontext
from typing import Any

from autogen_agentchat.agents import AssistantAgent, CodeExecutorAgent
from autogen_agentchat.teams import BaseGroupChat
from autogen_core import FunctionCall
from autogen_core.code_executor import CodeResult
from autogen_core.models import ChatCompletionClient, CreateResult, FunctionExecutionResult
from autogen_core.tools import StaticWorkbench

from zmqagents.agentchat.compat import Participant, inner_agents, is_shipped, lease
from zmqagents.agentchat.wire import read, write
from zmqagents.conversations.context import TurnContext, current_context
from zmqagents.runtime.autogen_compat import patch


def record_model_calls(agent: Participant) -> None:
    """Wrap the model clients in the agent's attributes. Outside a turn, they behave as before."""
    for name, value in list(vars(agent).items()):
        is_client = isinstance(value, ChatCompletionClient) or (name == "_model_client" and value is not None)
        if is_client and type(value) is not _RecordingClient:
            vars(agent)[name] = _RecordingClient(value, f"model {agent.name}")


def unrecorded(agent: Participant) -> Iterator[str]:
    """The calls of this agent that don't become steps."""
    if is_shipped(agent, "OpenAIAgent", "OpenAIAssistantAgent", "AzureAIAgent"):
        yield f"the calls of {agent.name!r}, which has no model client"
    if isinstance(agent, BaseGroupChat) and not agent._embedded_runtime:
        yield f"the calls within the team {agent.name!r}, which was given a runtime"


class _RecordingClient:
    """A transparent proxy, also for ``isinstance``."""

    def __init__(self, client: Any, step_name: str) -> None:
        vars(self).update(_zmqagents_client=client, _zmqagents_step=step_name)

    @property  # type: ignore[misc]
    def __class__(self) -> type[Any]:
        return type(self._zmqagents_client)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self)["_zmqagents_client"], name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._zmqagents_client, name, value)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _RecordingClient, (self._zmqagents_client, self._zmqagents_step)

    async def create(self, *arguments: Any, **options: Any) -> Any:
        def create() -> Any:
            return self._zmqagents_client.create(*arguments, **options)

        if (turn := current_context()) is None:
            return await create()
        return await turn.step(self._zmqagents_step, create, dump=_dump, load=CreateResult.model_validate)

    def create_stream(self, *arguments: Any, **options: Any) -> Any:
        def create() -> Any:
            return self._zmqagents_client.create_stream(*arguments, **options)

        turn = current_context()
        return create() if turn is None else _streamed_step(turn, self._zmqagents_step, create)


def _dump(result: Any) -> Any:
    return result.model_dump(mode="json")


async def _streamed_step(turn: TurnContext, name: str, create: Callable[[], Any]) -> AsyncGenerator[Any, None]:
    """A replay yields its text as one chunk."""
    async with turn.open_step(name, dump=_dump, load=CreateResult.model_validate) as step:
        if step.is_replayed:
            if isinstance(step.result.content, str) and step.result.content and not turn.is_catching_up:
                yield step.result.content
        else:
            stream = create()
            async with aclosing(stream) if hasattr(stream, "aclose") else nullcontext():
                async for chunk in stream:
                    if isinstance(chunk, CreateResult):
                        step.result = chunk
                    else:
                        yield chunk
    if step.result is not None:
        yield step.result


def install_patches() -> None:
    """Idempotent. They act only within a turn."""
    patch(AssistantAgent, "_execute_tool_call", _recorded_tool_call)
    patch(CodeExecutorAgent, "execute_code_block", _recorded_execution)


class _Static:
    """A static method that ``patch`` can recognise as its own when it reads the attribute again."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        return self._function(*arguments, **options)


class _EventTee:
    """Stands in for the queue of the events that a tool streams."""

    def __init__(self, stream: asyncio.Queue[Any]) -> None:
        self._stream = stream
        self.events: list[Any] = []

    async def put(self, event: Any) -> None:
        self.events.append(event)
        await self._stream.put(event)


def _recorded_tool_call(original: Callable[..., Any]) -> Callable[..., Any]:
    async def execute_tool_call(*arguments: Any, **options: Any) -> Any:
        turn = current_context()
        if turn is None or arguments:
            return await original(*arguments, **options)
        try:
            with turn.token.including_this_task():  # AgentChat starts this task, and never cancels it
                return options["tool_call"], await _tool_step(turn, original, options)
        except BaseException:
            options["stream"].put_nowait(None)  # or the agent would wait for more events forever
            raise

    return _Static(execute_tool_call)


async def _tool_step(turn: TurnContext, execute: Callable[..., Any], options: dict[str, Any]) -> Any:
    """Its record includes the tool's events, and the states of the agents inside the tool."""
    call: FunctionCall = options["tool_call"]
    tee, inner, results = _EventTee(options["stream"]), lease.get(), []

    async def run() -> dict[str, Any]:
        _, result = await execute(**options | {"stream": tee})
        results.append(result)
        agents = list(_agents_in(options["workbench"], call.name))
        return {"agents": await inner.save(agents)} if agents and inner is not None else {}

    def dump(record: dict[str, Any]) -> dict[str, Any]:
        events = [list(write(event)) for event in tee.events]
        return {**results[0].model_dump(mode="json"), **record, **({"events": events} if events else {})}

    record = await turn.step(f"tool {call.name} {options['agent_name']}:{call.id}", run, dump=dump)
    if results:
        return results[0]
    for event in record.get("events", ()):
        await tee.put(read(event))
    if "agents" in record and inner is not None:
        await inner.load(record["agents"])
    return FunctionExecutionResult.model_validate(record)


def _agents_in(workbenches: Sequence[Any], name: str) -> Iterator[Participant]:
    for workbench in workbenches:
        if isinstance(workbench, StaticWorkbench):
            own_name = workbench._override_name_to_original.get(name, name)
            for tool in workbench._tools:
                if tool.name == own_name:
                    yield from inner_agents(tool, named=True)


def _recorded_execution(original: Callable[..., Any]) -> Callable[..., Any]:
    async def execute_code_block(self: CodeExecutorAgent, *arguments: Any, **options: Any) -> Any:
        turn = current_context()
        if turn is None:
            return await original(self, *arguments, **options)
        return await turn.step(
            f"code {self.name}",
            lambda: original(self, *arguments, **options),
            dump=lambda result: {"exit_code": result.exit_code, "output": result.output},
            load=lambda record: CodeResult(**record),
        )

    return execute_code_block
