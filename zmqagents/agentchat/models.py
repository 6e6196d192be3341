"""Makes each model call in a turn a step.

AgentChat has no hook for that, so ``create`` and ``create_stream`` are wrapped in the classes of the clients. Outside a
turn they behave as before. *Rejected:* a proxy in the agent's attribute, which is never quite the client, and misses
the clients of model contexts, of selector functions, and of agents that a tool creates.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any

from autogen_agentchat.agents import AssistantAgent
from autogen_core.models import ChatCompletionClient, CreateResult

from zmqagents._tasks import iterate_with, setting
from zmqagents.agentchat.compat import is_shipped, lease, speaker, team_of
from zmqagents.conversations.context import TurnContext, current_context
from zmqagents.conversations.messages import Usage
from zmqagents.conversations.model_streams import warn_of_missing_usage
from zmqagents.conversations.turn import digest_of
from zmqagents.runtime.api.agents import patch

_ASK_FOR_USAGE = "give an OpenAI client stream_options={'include_usage': True}, or the agent model_client_stream=False"
"""The advice for a stream without usage.

The host doesn't change the agent's request: some servers reject that option.
"""

_is_in_call = ContextVar("zmqagents_in_model_call", default=False)
"""Whether a model call is running. Only the outermost is a step: a cache, a fallback or a subclass makes inner ones."""


def clients_of(agent: object) -> Iterator[Any]:
    """Yield the model clients in the agent's attributes."""
    for name, value in list(getattr(agent, "__dict__", {}).items()):
        if ChatCompletionClient in type(value).__mro__ or (name == "_model_client" and value is not None):
            yield value


def record_calls_of(client: Any) -> bool:
    """Wrap the methods of a client, which needs no base class. Returns False if one is not the method of a class."""
    is_recorded = True
    for name in _WRAPPERS:
        method = getattr(client, name, None)
        if method is not None and not (inspect.ismethod(method) and _wrap(type(method.__self__), name)):
            is_recorded = False
    return is_recorded


def _wrap(cls: type[Any], name: str) -> bool:
    owner = next((base for base in cls.__mro__ if name in vars(base)), None)
    if owner is None or not inspect.isfunction(vars(owner)[name]):
        return False
    if owner is not ChatCompletionClient:
        patch(owner, name, _WRAPPERS[name])
    return True


def install_patches() -> None:
    """Wrap all client classes that have been imported. Idempotent."""
    patch(AssistantAgent, "on_messages_stream", _as_speaker)
    classes: list[type[Any]] = [ChatCompletionClient]
    for cls in classes:
        classes += cls.__subclasses__()
        for name in _WRAPPERS:
            _wrap(cls, name)


def _as_speaker(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def on_messages_stream(self: AssistantAgent, *arguments: Any, **options: Any) -> Any:
        events = original(self, *arguments, **options)
        if current_context() is None:
            return events
        record_calls_of(self._model_client)  # a tool may have created this agent
        return iterate_with(speaker, self, events)

    return on_messages_stream


def _recorded_create(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    async def create(self: Any, *arguments: Any, **options: Any) -> Any:
        turn = current_context()
        if turn is None or _is_in_call.get():
            return await original(self, *arguments, **options)

        async def call() -> Any:
            with setting(_is_in_call, value=True):
                return await original(self, *arguments, **options)

        key, usage = _key_of(arguments, options), partial(_usage_of, self)
        return await turn.step(_name_of(self), call, dump=_dump, load=CreateResult.model_validate, usage=usage, key=key)

    return create


def _recorded_stream(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def create_stream(self: Any, *arguments: Any, **options: Any) -> Any:
        turn, call = current_context(), partial(original, self, *arguments, **options)
        if turn is None or _is_in_call.get():
            return call()
        return _streamed_step(turn, self, call, _key_of(arguments, options))

    return create_stream


_WRAPPERS = {"create": _recorded_create, "create_stream": _recorded_stream}


async def _streamed_step(
    turn: TurnContext, client: Any, call: Callable[[], AsyncIterator[Any]], key: str
) -> AsyncGenerator[Any, None]:
    """Stream a model call as a step, which stores its text and ``CreateResult``. A replay has one chunk of text."""
    name = _name_of(client)
    how: dict[str, Any] = {"dump": _dump_stream, "load": _load_stream, "usage": lambda pair: _usage_of(client, pair[1])}
    async with turn.open_step(name, key=key, **how) as step:
        if step.is_replayed:
            text, result = step.result
            # A team relays the chunk later, when the turn no longer knows that it was streamed before its question.
            is_repeat = turn.is_catching_up and isinstance(speaker.get(), AssistantAgent)
            if text and not is_repeat:
                yield text
        else:
            texts, result = [], None
            with setting(_is_in_call, value=True):
                given = call()
            async with aclosing(iterate_with(_is_in_call, value=True, items=given)) as chunks:
                async for chunk in chunks:
                    if isinstance(chunk, CreateResult):
                        result = chunk
                    else:
                        texts.append(str(chunk))
                        yield chunk
            step.result = "".join(texts), result
            if result is not None and not result.cached and _usage_of(client, result) == Usage():
                warn_of_missing_usage(turn, _ASK_FOR_USAGE)
    if result is not None:
        yield result


def _dump(result: Any) -> Any:
    return result.model_dump(mode="json")


def _dump_stream(streamed: tuple[str, CreateResult | None]) -> dict[str, Any]:
    """Dump a stream's result, and its text if that differs from the content, as when the model has thought aloud."""
    text, result = streamed
    record = {} if result is None else _dump(result)
    return record if text == record.get("content") else {**record, "streamed": text}


def _load_stream(record: Mapping[str, Any]) -> tuple[str, CreateResult | None]:
    text = record.get("streamed", record.get("content"))
    return text if isinstance(text, str) else "", CreateResult.model_validate(record) if "content" in record else None


def _usage_of(client: object, result: object) -> Usage:
    """Return a call's paid tokens.

    The flag ``cached`` alone proves nothing: AutoGen's replay client sets it as well.
    """
    if not isinstance(result, CreateResult) or (result.cached and is_shipped(client, "ChatCompletionCache")):
        return Usage()
    return Usage(result.usage.prompt_tokens, result.usage.completion_tokens)


def _name_of(client: object) -> str:
    """Name a step after the agent or team that holds the client. If several do, it is the one that speaks."""
    members = lease.get()
    agents = [] if members is None else members.agents
    for agent in (team_of(speaker.get(), agents), *agents):
        if any(held is client for held in clients_of(agent)):
            return f"model {agent.name}"
    return f"model {type(client).__name__}"


def _key_of(arguments: Sequence[Any], options: Mapping[str, Any]) -> str:
    """Return a key that tells apart the concurrent calls of one agent."""
    messages = arguments[0] if arguments else options.get("messages")
    ends = [*messages[:1], *messages[-1:]] if isinstance(messages, list | tuple) else []
    contents = [getattr(message, "content", message) for message in ends]
    items = [item for content in contents for item in (content if isinstance(content, list) else [content])]
    return digest_of([item for item in items if isinstance(item, str)])
