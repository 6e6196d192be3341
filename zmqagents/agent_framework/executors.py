"""Makes each run of a handler in the application's own executors a step.

A replay repeats what the handler did through its ``WorkflowContext``, and restores the executor's state. The executors
of the framework run again instead: they only route messages, and call agents, whose calls are steps.

*Rejected:* the workflow's checkpoint storage. It resumes at a superstep, so the steps of agents would be counted anew
from there, and an executor beside an unfinished one would run twice.
"""
# ruff: noqa: SLF001

from __future__ import annotations

import inspect
import uuid
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any

from agent_framework import (
    AgentExecutor,
    Executor,
    FunctionExecutor,
    Workflow,
    WorkflowAgent,
    WorkflowContext,
    WorkflowEvent,
)

from zmqagents._tasks import setting
from zmqagents.agent_framework import checkpoints
from zmqagents.agent_framework.compat import EXECUTOR_ATTRIBUTES, intercept
from zmqagents.agent_framework.effects import UNSTORABLE, Container, StepEffects, dump_record, load_record
from zmqagents.agent_framework.streams import is_stream_optional
from zmqagents.agent_framework.unfinished import warning_of_repeats
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.replay.values import Packed, holds_only_data, in_fixed_order

path = ContextVar("zmqagents_executor", default="")
"""The ids of the running executors, from the outermost. It tells apart the steps of concurrent agents."""
source = ContextVar("zmqagents_source", default="")
"""The source of streamed parts: the innermost executor or tool."""
is_forwarded = ContextVar("zmqagents_is_forwarded", default=True)
"""Whether the updates of the running agent reach the caller. A workflow hides those of most of its agents."""


def install_patches() -> None:
    """Make the handlers of executors steps, only within a turn. Idempotent."""
    intercept(Executor, "_find_handler", _recorded_handler)


def _recorded_handler(turn: TurnContext, find_handler: partial[Any]) -> Callable[..., Any]:
    executor, handler = find_handler.args[0], find_handler()

    async def handle(*arguments: Any, **options: Any) -> None:
        context = next(value for value in (*arguments, *options.values()) if isinstance(value, WorkflowContext))
        with (
            setting(path, f"{path.get()} {executor.id}"),
            setting(source, executor.id),
            setting(is_forwarded, _forwards_updates(executor, context)),
            _own_streams(executor, context),
        ):
            if not _is_applications(executor) or not turn.notes.format.wraps_handlers:
                _record_request_ids(turn, context)
                await handler(*arguments, **options)
            else:
                await _handler_step(turn, executor, partial(handler, *arguments, **options), context)

    return handle


def _own_streams(executor: Executor, context: WorkflowContext[Any, Any]) -> AbstractContextManager[None]:
    """Count the streams of an application's handler as its own choice, unless it asks whether the workflow streams."""
    is_streaming = context.is_streaming

    def follow_workflow() -> bool:
        is_stream_optional.set(True)
        return is_streaming()

    if not (is_stream_optional.get() and _is_applications(executor)):
        return nullcontext()
    context.is_streaming = follow_workflow  # type: ignore[method-assign, unused-ignore]
    return setting(is_stream_optional, value=False)


def _record_request_ids(turn: TurnContext, context: WorkflowContext[Any, Any]) -> None:
    """Give a request the same id in each replay of a function, which may have shown it to a person."""
    request_info = context.request_info

    async def with_id(*arguments: Any, request_id: str | None = None, **options: Any) -> None:
        request_id = request_id or await turn.step(f"request{path.get()}", _new_id, is_tool=False)
        await request_info(*arguments, request_id=request_id, **options)

    if turn.runs_function:
        context.request_info = with_id  # type: ignore[method-assign, unused-ignore]


async def _new_id() -> str:
    return str(uuid.uuid4())


def _forwards_updates(executor: Executor, context: WorkflowContext[Any, Any]) -> bool:
    is_output = context._runner_context.classify_yielded_output(executor.id) is not None
    return isinstance(executor, AgentExecutor) and is_output


def _is_applications(executor: Executor) -> bool:
    inherited = (cls for cls in type(executor).__mro__ if cls not in (*Executor.__mro__, FunctionExecutor))
    return not any(cls.__module__.startswith("agent_framework") for cls in inherited)


async def _handler_step(
    turn: TurnContext, executor: Executor, handle: partial[Awaitable[None]], context: WorkflowContext[Any, Any]
) -> None:
    has_checkpoint = type(executor).on_checkpoint_save is not Executor.on_checkpoint_save
    attributes = Container(executor, lambda name, _: name not in EXECUTOR_ATTRIBUTES)
    effects = StepEffects(turn, None, {} if has_checkpoint else {f"executor{path.get()}": attributes})
    log = _ContextLog()
    has_run = False
    errors: list[Exception] = []

    async def run() -> dict[str, Any]:
        nonlocal has_run
        has_run = True
        turn.allow_waits()
        log.watch(context)
        _record_request_ids(turn, context)
        effects.begin()
        try:
            with warning_of_repeats(turn, effects, executor.id):
                await handle()
        except Exception as error:  # noqa: BLE001 - raised below
            # Outside the step, so that a retry asks again for an earlier agent's answer that the handler has refused.
            errors.append(error)
            turn.decline()
            return {}
        if any(isinstance(value, Workflow | WorkflowAgent) for value in vars(executor).values()):
            turn.decline("it runs a workflow of its own")
        try:
            calls = log.dump()
        except UNSTORABLE as error:  # the workflow can't continue without its messages
            turn.decline(f"what it has sent can't be stored: {error}")
            turn.recording.scope().has_lost_result = log.has_lost_data  # a connection is rightly opened again
            return {}
        try:
            state = checkpoints.dump(await executor.on_checkpoint_save() if has_checkpoint else {})
        except Exception as error:  # noqa: BLE001 - on_checkpoint_save may raise anything
            effects.lose(f"the state of executor {executor.id}", error)
            return {**effects.dump(), "calls": calls}
        return {**effects.dump(), "calls": calls, "state": state}

    # A function may run copies of a workflow together.
    key = in_fixed_order(Packed(handle.args).data) if turn.runs_function else None
    record = await turn.step(f"executor{path.get()}", run, dump=dump_record, load=load_record, key=key)
    if errors:
        raise errors[0]
    if has_run:
        return
    await effects.replay(record)
    if has_checkpoint and "state" in record:
        await executor.on_checkpoint_restore(checkpoints.load(record["state"]))
    for method, arguments in checkpoints.load(record["calls"]):
        await _repeat(context, method, arguments)


class _ContextLog:
    """The calls by which a handler acts on its workflow."""

    def __init__(self) -> None:
        self._calls: list[Any] = []
        self._failure: Exception | None = None
        self.has_lost_data = False

    def watch(self, context: WorkflowContext[Any, Any]) -> None:
        """Log the calls on a context, which the framework has created for this run of the handler alone."""
        for method in ("send_message", "yield_output", "request_info", "add_event"):
            setattr(context, method, self.logging(getattr(context, method)))
        context._state = _WatchedState(context._state, self)  # type: ignore[assignment, unused-ignore]

    def logging(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            given = inspect.signature(method).bind(*arguments, **options).arguments
            try:  # at once, since the receiver may change a message
                self._calls.append(checkpoints.dump([method.__name__, _storable(method.__name__, given)]))
            except UNSTORABLE as error:
                self._failure = error
                self.has_lost_data |= holds_only_data(dict(given))
            return method(*arguments, **options)

        return call

    def dump(self) -> list[Any]:
        if self._failure is not None:
            raise self._failure
        return self._calls


class _WatchedState:
    """The workflow's shared state, which parallel executors change as well."""

    def __init__(self, state: Any, log: _ContextLog) -> None:
        self._state = state
        self._log = log

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._state, name)
        return self._log.logging(member) if name in ("set", "delete", "clear") else member


def _storable(method: str, arguments: dict[str, Any]) -> dict[str, Any]:
    if method == "request_info":  # the event knows how to store a type
        request_id = arguments.pop("request_id", None) or ""
        return {"event": WorkflowEvent.request_info(request_id=request_id, source_executor_id="", **arguments)}
    if method == "add_event":
        return {name: getattr(arguments["event"], name) for name in ("type", "data", "executor_id")}
    return dict(arguments)


async def _repeat(context: WorkflowContext[Any, Any], method: str, arguments: dict[str, Any]) -> None:
    if method == "request_info":
        event = arguments["event"]
        await context.request_info(event.data, event.response_type, request_id=event._request_id or None)
    elif method == "add_event":
        await context.add_event(WorkflowEvent(**arguments))
    elif method in ("send_message", "yield_output"):
        await getattr(context, method)(**arguments)
    else:
        getattr(context.state, method)(**arguments)
