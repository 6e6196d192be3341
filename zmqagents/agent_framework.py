"""Agents of Microsoft Agent Framework that live in one process and take part in the workflows of others.

In the process where the agent is::

    await host(runtime, Agent(client, "You write poems.", name="writer"))

In any other, wherever the framework takes an agent::

    workflow = SequentialBuilder(participants=[RemoteAgent(runtime, "writer"), critic]).build()

**Sessions** belong to the caller, as with a local agent: its ``AgentSession`` has all of the state after each run, so
checkpoints and ``to_dict`` just work, and nothing is lost with the agent's process. That process keeps a copy. As both
sides know what the other has, a turn carries only what has changed since the last one. If the copy is gone or differs,
for instance since a checkpoint was restored, the host asks for the whole state once.
"""

from __future__ import annotations

import inspect
import re
import uuid
import zlib
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, TypeAlias, overload
from weakref import WeakKeyDictionary

try:
    from agent_framework import (
        AgentResponse,
        AgentResponseUpdate,
        AgentSession,
        BaseAgent,
        Content,
        Message,
        ResponseStream,
        SupportsAgentRun,
        WorkflowAgent,
        WorkflowRunState,
        exceptions,
        normalize_messages,
    )
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"{error}; install it: pip install 'zmqagents[agent-framework]'", name=error.name
    ) from error
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema
from pydantic_core.core_schema import ModelSchema
from typing_extensions import Self

from zmqagents.runtime.messaging.streaming import send_part
from zmqagents.runtime.runtime import ZmqAgentRuntime

Inputs: TypeAlias = str | Content | Message | Sequence[str | Content | Message]
Stream: TypeAlias = ResponseStream[AgentResponseUpdate, AgentResponse[Any]]

SLOTS = 64
"""Core agents for each hosted one, among which its sessions are spread: so that several processes share them."""
MAX_SESSIONS = 100
"""Copies of sessions that a slot keeps. Those unused for the longest time go, and come again with their next turn."""

_EXCEPTIONS = [cls for _, cls in inspect.getmembers(exceptions, inspect.isclass) if issubclass(cls, Exception)]


# -- what they say to each other ---------------------------------------------------------------------------------------


@dataclass
class FrameworkSession:
    """A session: all of it, or what has changed."""

    session_id: str
    service_session_id: Any
    revision: str
    """Of a turn: what the changes are based on, empty for all of the state. Of an answer: what the host has now."""
    state: Any


@dataclass
class FrameworkTurn:
    """The arguments of ``run``."""

    agent: str
    messages: list[dict[str, Any]]
    session: FrameworkSession | None
    arguments: dict[str, Any]
    streamed: bool


@dataclass
class FrameworkUpdate:
    """A part of a streamed answer."""

    update: dict[str, Any]


@dataclass
class FrameworkAnswer:
    """What ``run`` has returned; None if the host needs the whole session first."""

    response: dict[str, Any] | None
    session: FrameworkSession | None


# -- sessions ----------------------------------------------------------------------------------------------------------


class _SeenMessage(NamedTuple):
    """A message, and its properties at that time: the framework's compaction changes them in place."""

    message: Message
    properties: dict[str, Any]


def _snapshot(value: Any) -> Any:
    """What a state is compared with later: dictionaries and lists copied, everything else as it is."""
    if type(value) is dict:
        return {key: _snapshot(item) for key, item in value.items()}
    if type(value) is list:
        return [_snapshot(item) for item in value]
    return _SeenMessage(value, dict(value.additional_properties)) if type(value) is Message else value


def _is_same(before: Any, now: Any) -> bool:
    if type(before) is _SeenMessage:
        return before.message is now and before.properties == now.additional_properties
    if before is now:
        return True
    if type(before) is not type(now):
        return False
    if type(now) is dict:
        return before.keys() == now.keys() and all(_is_same(before[key], now[key]) for key in now)
    if type(now) is list:
        return len(before) == len(now) and all(map(_is_same, before, now))
    return isinstance(now, str | int | float) and before == now


def _changes(before: Any, now: Any, path: tuple[str | int, ...] = ()) -> list[list[Any]]:
    """What leads from a snapshot to this state: ``["set" | "drop" | "extend", path, value]`` each."""
    if type(before) is dict and type(now) is dict:
        found = [["drop", [*path, key], None] for key in before if key not in now]
        for key, item in now.items():
            found += _changes(before[key], item, (*path, key)) if key in before else [["set", [*path, key], item]]
        return found
    if type(before) is list and type(now) is list and len(before) <= len(now):
        other = [index for index, item in enumerate(before) if not _is_same(item, now[index])]
        if len(other) <= len(before) // 2:  # else the whole list is hardly longer
            found = [["set", [*path, index], now[index]] for index in other]
            return found + ([["extend", list(path), now[len(before) :]]] if len(now) > len(before) else [])
    return [] if _is_same(before, now) else [["set", list(path), now]]


def _change(state: dict[str, Any], changes: list[list[Any]]) -> None:
    for action, (*parents, name), value in changes:
        place: Any = state
        for parent in parents:
            place = place[parent]
        if action == "set":
            place[name] = value
        elif action == "drop":
            place.pop(name, None)
        else:
            place[name] = [*place[name], *value]


def _written(value: Any) -> Any:
    """A part of a session's state as JSON, as the framework writes it."""
    session = AgentSession(session_id="written")
    session.state = {"value": value}
    return session.to_dict()["state"]["value"]


def _read(value: Any) -> Any:
    return AgentSession.from_dict({"session_id": "read", "state": {"value": value}}).state["value"]


# -- where the agent is ------------------------------------------------------------------------------------------------


async def host(runtime: ZmqAgentRuntime, agent: SupportsAgentRun | Callable[[], SupportsAgentRun]) -> None:
    """Let the workflows of other processes have this agent, by its name, as a ``RemoteAgent``.

    Several processes may host the same name, and share its sessions. A function makes an agent for each session: that
    is for agents that keep something to themselves, such as those of workflows. Raises ValueError if the agent has no
    name, or if this process hosts another one under it.
    """
    if isinstance(agent, WorkflowAgent):
        raise TypeError(
            "a workflow is in one conversation at a time: give host() a function that makes it, such as"
            " lambda: build_workflow().as_agent(name='team')"
        )
    first: Any = agent() if not isinstance(agent, SupportsAgentRun) and callable(agent) else agent
    if not isinstance(first, SupportsAgentRun):
        raise TypeError(f"host() takes an agent of Agent Framework, or a function that makes one, not {first!r:.80}")
    if not first.name:
        raise ValueError("host() needs an agent with a name: others find it by that")
    name, description = first.name, first.description or f"The agent {first.name}"
    make: Any = (lambda: first) if first is agent else agent
    runtime.register_exception(*_EXCEPTIONS)
    await FrameworkAgent.register(runtime, agent_type(name), lambda: FrameworkAgent(name, description, make))


def agent_type(name: str) -> str:
    """The agent type of a name, which may have characters that AutoGen's types can't have: Research_Agent."""
    return re.sub(r"[^\w.-]", "_", name)


@dataclass
class _Held:
    """A session as its last turn has left it."""

    session: AgentSession
    agent: SupportsAgentRun
    revision: str

    @property
    def awaits_answers(self) -> bool:
        """Whether it is a workflow that has asked something. It would take a session's history for answers, too."""
        waiting = WorkflowRunState.IDLE_WITH_PENDING_REQUESTS
        return isinstance(self.agent, WorkflowAgent) and self.agent.workflow.status == waiting


class FrameworkAgent(RoutedAgent):
    """Runs a hosted agent for the sessions of one slot."""

    def __init__(self, name: str, description: str, make: Callable[[], SupportsAgentRun]) -> None:
        super().__init__(description)
        self._name = name
        self._make = make
        self._held: OrderedDict[str, _Held] = OrderedDict()

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        """Answers a text, without a memory of earlier ones."""
        del ctx
        return (await self._make().run(message)).text

    @rpc
    async def on_turn(self, message: FrameworkTurn, ctx: MessageContext) -> FrameworkAnswer:
        """Run the agent; what it streams goes ahead in parts."""
        del ctx
        if message.agent != self._name:
            raise LookupError(
                f"agent type {self.id.type!r} is {self._name!r} here, and not {message.agent!r}: rename one of them"
            )
        messages = [Message.from_dict(one) for one in message.messages]
        if message.session is None:
            return FrameworkAnswer(await _run(self._make(), messages, None, message), None)
        held = self._take(message.session)
        if held is None:
            return FrameworkAnswer(None, None)
        before = _snapshot(held.session.state)
        response = await _run(held.agent, messages, None if held.awaits_answers else held.session, message)
        held.revision = uuid.uuid4().hex
        changes = _written(_changes(before, held.session.state))
        self._held[held.session.session_id] = held  # only now: if the run fails, the caller's state is what counts
        if len(self._held) > MAX_SESSIONS:
            self._held.popitem(last=False)
        given = held.session
        return FrameworkAnswer(
            response, FrameworkSession(given.session_id, given.service_session_id, held.revision, changes)
        )

    def _take(self, given: FrameworkSession) -> _Held | None:
        """The session as the caller has it; None if the caller has to send all of it."""
        held = self._held.pop(given.session_id, None)
        if not given.revision:
            session = AgentSession(session_id=given.session_id)
            session.state = _read(given.state)
            held = _Held(session, self._make() if held is None else held.agent, "")
        elif held is None or held.revision != given.revision:
            if held is not None:
                self._held[given.session_id] = held
            return None
        else:
            _change(held.session.state, _read(given.state))
        held.session.service_session_id = given.service_session_id
        return held


async def _run(
    agent: SupportsAgentRun, messages: list[Message], session: AgentSession | None, turn: FrameworkTurn
) -> dict[str, Any]:
    run: Callable[..., Any] = agent.run
    if turn.streamed:
        response = await _run_streamed(run(messages, stream=True, session=session, **turn.arguments))
    else:
        response = await run(messages, session=session, **turn.arguments)
    written: dict[str, Any] = response.to_dict()
    return written


async def _run_streamed(given: Any) -> AgentResponse[Any]:
    """Send what comes ahead."""
    async with await as_stream(given) as stream:  # so that the model stops when the reader does
        async for update in stream:
            await send_part(FrameworkUpdate(update.to_dict()))
        return await stream.get_final_response()


async def as_stream(given: Any) -> Stream:
    """What ``run(stream=True)`` of any agent gives: the framework allows for other iterators, also to be awaited."""
    if not isinstance(given, ResponseStream) and inspect.isawaitable(given):
        given = await given
    if isinstance(given, ResponseStream):
        return given
    return ResponseStream(given, finalizer=AgentResponse.from_updates)


# -- where the workflow is ---------------------------------------------------------------------------------------------


@dataclass
class _Known:
    """What the host has of a session."""

    revision: str
    state: Any


class Asked(NamedTuple):
    """What ``run`` was given."""

    messages: list[Message]
    session: AgentSession | None
    arguments: dict[str, dict[str, Any]]
    """Its other arguments, without those that are empty."""
    streamed: bool


class StreamedAgent(BaseAgent):
    """An agent whose answers are streams. ``run`` waits for their end, unless it is asked for the stream itself."""

    @overload
    def run(
        self,
        messages: Inputs | None = None,
        *,
        stream: Literal[False] = ...,
        session: AgentSession | None = None,
        options: Mapping[str, Any] | None = None,
        function_invocation_kwargs: Mapping[str, Any] | None = None,
        client_kwargs: Mapping[str, Any] | None = None,
    ) -> Awaitable[AgentResponse[Any]]: ...

    @overload
    def run(
        self,
        messages: Inputs | None = None,
        *,
        stream: Literal[True],
        session: AgentSession | None = None,
        options: Mapping[str, Any] | None = None,
        function_invocation_kwargs: Mapping[str, Any] | None = None,
        client_kwargs: Mapping[str, Any] | None = None,
    ) -> Stream: ...

    def run(
        self,
        messages: Inputs | None = None,
        *,
        stream: bool = False,
        session: AgentSession | None = None,
        options: Mapping[str, Any] | None = None,
        function_invocation_kwargs: Mapping[str, Any] | None = None,
        client_kwargs: Mapping[str, Any] | None = None,
    ) -> Awaitable[AgentResponse[Any]] | Stream:
        """See SupportsAgentRun."""
        given = {
            "options": options,
            "function_invocation_kwargs": function_invocation_kwargs,
            "client_kwargs": client_kwargs,
        }
        arguments = {name: dict(value) for name, value in given.items() if value}
        said: list[AgentResponse[Any]] = []
        answer: Stream = ResponseStream(
            self._updates(Asked(normalize_messages(messages), session, arguments, stream), said),
            # A reader that has stopped half-way gets what there is.
            finalizer=lambda read: said[0] if said else AgentResponse.from_updates(read),
        )
        return answer if stream else answer.get_final_response()

    def _updates(self, asked: Asked, said: list[AgentResponse[Any]]) -> AsyncIterator[AgentResponseUpdate]:
        """What comes ahead of the response, which goes to ``said``."""
        raise NotImplementedError


class RemoteAgent(StreamedAgent):
    """An agent that another process hosts under this name, for everything that takes an agent of the framework.

    ``await RemoteAgent(...)`` asks its host for the description, from which some workflows choose who speaks next; it
    raises what a call does if nobody hosts the name. Without ``await``, the description only has the name.

    ``run`` takes the ``options`` of the framework's own agents, but for ``tools``. It raises what a call raises, and
    the framework's own exceptions as a local agent would.
    """

    def __init__(self, runtime: ZmqAgentRuntime, name: str) -> None:
        super().__init__(id=name, name=name, description=f"The agent {name}")
        runtime.register_exception(*_EXCEPTIONS)
        self._runtime = runtime
        self._remote_name = name
        self._known: WeakKeyDictionary[AgentSession, _Known] = WeakKeyDictionary()

    def __await__(self) -> Generator[Any, None, Self]:
        return self._described().__await__()

    async def _described(self) -> Self:
        self.description = (await self._runtime.agent_metadata(self._slot("")))["description"]
        return self

    def _updates(self, asked: Asked, said: list[AgentResponse[Any]]) -> AsyncIterator[AgentResponseUpdate]:
        options = asked.arguments.get("options", {})
        if options.get("tools"):
            raise TypeError(f"tools run where {self.name!r} is: give them to the agent in the process that hosts it")
        return self._answers(asked, options, said)

    async def _answers(
        self, asked: Asked, options: dict[str, Any], said: list[AgentResponse[Any]]
    ) -> AsyncIterator[AgentResponseUpdate]:
        expected = options.get("response_format")
        if isinstance(expected, type) and issubclass(expected, BaseModel):
            options["response_format"] = expected.model_json_schema(schema_generator=_StrictSchema)
        messages = [message.to_dict() for message in asked.messages]
        turn = FrameworkTurn(self._remote_name, messages, None, asked.arguments, asked.streamed)
        answer = sent = None
        for _ in range(2):  # the host may find that it needs the whole session
            sent = self._send_session(turn, asked.session)
            async with self._runtime.stream(turn, self._slot_of(asked.session)) as parts:
                async for part in parts:
                    yield AgentResponseUpdate.from_dict(part.update)
                answer = await parts.answer()
            if not _is_incomplete(answer):
                break
        said.append(self._response(answer, asked.session, sent, expected))

    def _slot_of(self, session: AgentSession | None) -> AgentId:
        return self._slot(uuid.uuid4().hex if session is None else session.session_id)

    def _slot(self, text: str) -> AgentId:
        return AgentId(agent_type(self._remote_name), str(zlib.crc32(text.encode()) % SLOTS))

    def _send_session(self, turn: FrameworkTurn, session: AgentSession | None) -> Any:
        """Put the session into the turn: what has changed, if the host has the rest. Returns a snapshot of it.

        The host's copy is taken for lost until its answer has come.
        """
        if session is None:
            return None
        known = self._known.pop(session, None)
        state = session.state if known is None else _changes(known.state, session.state)
        revision = "" if known is None else known.revision
        turn.session = FrameworkSession(session.session_id, session.service_session_id, revision, _written(state))
        return _snapshot(session.state)

    def _response(self, answer: Any, session: AgentSession | None, sent: Any, expected: Any) -> AgentResponse[Any]:
        if not isinstance(answer, FrameworkAnswer) or answer.response is None:
            raise TypeError(
                f"{self.name!r} is no agent that zmqagents.agent_framework.host() hosts: it has answered {answer!r:.80}"
            )
        if session is not None and answer.session is not None:
            is_as_sent = _is_same(sent, session.state)
            _change(session.state, _read(answer.session.state))
            session.service_session_id = answer.session.service_session_id
            if is_as_sent:
                self._known[session] = _Known(answer.session.revision, _snapshot(session.state))
        format_ = {} if expected is None else {"response_format": expected}
        return AgentResponse.from_dict({**answer.response, **format_})


class _StrictSchema(GenerateJsonSchema):
    """As OpenAI's strict mode demands it: each field is given, and no other. Locally, their client sees to that."""

    def field_is_required(self, *_: Any, **__: Any) -> bool:
        """See GenerateJsonSchema."""
        return True

    def model_schema(self, schema: ModelSchema) -> dict[str, Any]:
        """See GenerateJsonSchema."""
        return {**super().model_schema(schema), "additionalProperties": False}


def _is_incomplete(answer: Any) -> bool:
    """Whether the host needs the whole session first."""
    return isinstance(answer, FrameworkAnswer) and answer.response is None
