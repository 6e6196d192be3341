"""What an adapter gets for one turn: its input, the stream of parts, and steps.

A step is recorded twice. In a job, the runtime stores it, for the next attempt. In every turn, it is also noted in
memory, for ``ask``: a turn that asks is cancelled, its notes are persisted with the conversation, and the turn that
answers runs the same input again with them.

*Rejected:* raising an exception out of ``ask``. Frameworks show it to the model as the tool's result, or hang.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, Literal, TypeVar

from autogen_core import CancellationToken

from zmqagents._tasks import create_task
from zmqagents.conversations.messages import CustomEvent, InputRequest, TextDelta, TurnInput, TurnPart, Usage, to_json
from zmqagents.conversations.turn import Turn, TurnToken, digest_of
from zmqagents.errors import MessageTooLargeError, SerializationError

logger = logging.getLogger("zmqagents")

T = TypeVar("T")

SETTLE_S = 0.02  # for the parallel tools of one model response to start, and to ask as well
MAX_SETTLE_S = 60.0  # for running steps to finish before a turn pauses; they may need a lock that the asking one holds

StoreStep = Callable[[str, Callable[[], Awaitable[Any]]], Awaitable[Any]]


@dataclass
class TurnNotes:
    """The notes of a turn and of the paused turns that it continues, by the path of the step or question."""

    steps: dict[str, Any] = field(default_factory=dict)
    answers: dict[str, Any] = field(default_factory=dict)
    sent: list[str] = field(default_factory=list)
    """Names the tool calls and results that were streamed."""

    @classmethod
    def of(cls, stored: Mapping[str, Any], answers: Mapping[str, Any]) -> TurnNotes:
        """The inverse of ``stored``, with the answers that the next turn brings."""
        return cls(dict(stored["steps"]), {**stored["answers"], **answers}, list(stored["sent"]))

    def stored(self) -> dict[str, Any]:
        """What to persist of a paused turn."""
        return dict(vars(self))


@dataclass
class _StepScope:
    """A turn, or a running step."""

    turn: TurnContext
    path: str
    is_recording: bool
    """False after a step in it has left no record: that runs again, and what follows would not match its result."""
    counts: Counter[str] = field(default_factory=Counter)
    is_declined: bool = False
    why_declined: str | None = None

    def child(self, name: str) -> str:
        self.counts[name] += 1
        return name if self.counts[name] == 1 else f"{name} #{self.counts[name]}"


_scope: ContextVar[_StepScope | None] = ContextVar("zmqagents_turn_scope", default=None)


@dataclass
class OpenStep:
    """What ``TurnContext.open_step`` gives its block."""

    is_replayed: bool
    result: Any
    is_declined: bool = False
    why_declined: str | None = None

    def decline(self, why: str | None = None) -> None:
        """As ``TurnContext.decline``."""
        self.is_declined = True
        self.why_declined = why


class PausedError(Exception):
    """The turn was cancelled because it waits for answers."""


class _UnstorableError(Exception):
    """The result of a step can't be dumped."""


class TurnContext:
    """One attempt at a turn."""

    def __init__(
        self,
        identity: Turn,
        input: TurnInput,  # noqa: A002
        state: Any,
        token: TurnToken,
        *,
        send: Callable[[TurnPart], Awaitable[None]] | None = None,
        store_step: StoreStep | None = None,
        notes: TurnNotes | None = None,
        is_streaming: bool = True,
        options: Mapping[str, Any] | None = None,
        reported: set[str] | None = None,
    ) -> None:
        self.is_streaming = is_streaming
        """If False, nobody reads the parts as they come: don't make the model stream."""
        self.options = options or {}
        """What the host's ``options`` function has returned for this turn."""
        self.usage = Usage()
        """Of the paid model calls of this turn, in all its attempts."""
        self.has_finished_tools = False
        self._reported = set() if reported is None else reported
        self.identity = identity
        """The same as ``current_turn()``."""
        self.input = input
        """Its ``answers`` are complete and valid, and have the ids that the adapter gave its requests."""
        self.state = state
        """From the last ``TurnResult``; None in the first turn. Don't change it: a rollback needs it."""
        self.token = token
        """Cancelled when the turn is aborted."""
        self.notes = notes or TurnNotes()
        self.requests: dict[str, InputRequest] = {}
        self.has_ended = False
        self._send = send
        self._store_step = store_step
        self._root = _StepScope(self, "", is_recording=True)
        self._running: set[str] = set()
        self.is_catching_up = bool(self.notes.steps)
        """Whether it still replays a turn that has called ``ask``, and has streamed its text already."""
        self._sent_earlier = Counter(self.notes.sent)
        self._pausing: asyncio.TimerHandle | None = None
        self._is_paused = False

    @property
    def is_durable(self) -> bool:
        """Whether the turn is a job whose steps are stored."""
        return self._store_step is not None

    async def emit(self, part: TurnPart) -> None:
        """Stream a part to the caller. Within a step, it is stored with the step, and sent again on replay."""
        if isinstance(part, TextDelta | CustomEvent):
            is_repeat = self.is_catching_up
        elif is_repeat := self._sent_earlier[name := f"{type(part).__name__} {part.name} {part.id}"] > 0:
            self._sent_earlier[name] -= 1
        else:
            self.notes.sent.append(name)
        if self._send is not None and not is_repeat:
            await self._send(part)

    async def step(
        self,
        name: str,
        function: Callable[[], Awaitable[T]],
        *,
        dump: Callable[[T], Any] = lambda result: result,
        load: Callable[[Any], T] = lambda record: record,
        usage: Callable[[T], Usage] | None = None,
        key: object = None,  # noqa: ARG002
        is_tool: bool = True,
    ) -> T:
        """Run a model call or a tool call, unless an earlier attempt at this turn has finished it.

        A step that raises leaves no record. So return an error that the model gets to see, instead of raising it.

        Args:
            name: Identifies the step, together with the count of equal names in the enclosing step. Concurrent steps
                need different names: include the id of the tool call. Never include a prompt.
            function: Makes the call.
            dump: Converts the result to JSON data or standard Python values. If it raises, or the record is too large,
                the rest of the turn runs unrecorded.
            load: The inverse of ``dump``. It is called only on replay.

        Returns:
            The function's result, or the recorded one.
        """
        scope = self._current_scope()
        is_tool = is_tool and usage is None
        name = scope.child(name)
        path = f"{scope.path}{name}/"
        if path in self.notes.steps:
            self.has_finished_tools |= is_tool
            return load(self.notes.steps[path])
        self.is_catching_up = False
        results: list[T] = []
        is_recording = scope.is_recording
        inner = _StepScope(self, path, is_recording)

        async def perform() -> Any:
            previous = _scope.set(inner)
            try:
                results.append(await function())
            finally:
                _scope.reset(previous)
            if usage is not None:
                self.add_usage(usage(results[0]))
            self.has_finished_tools |= is_tool
            if inner.is_declined:
                raise _UnstorableError
            try:
                return dump(results[0]) if is_recording else None
            except Exception as error:
                raise _UnstorableError(repr(error)) from error

        self._running.add(path)
        try:
            record = await (self._store_step(name, perform) if self._store_step and is_recording else perform())
        except BaseException as error:
            if not inner.is_declined:
                scope.is_recording = False
            if not results or not isinstance(error, _UnstorableError | SerializationError | MessageTooLargeError):
                raise
            why = inner.why_declined if inner.is_declined else f"it can't be stored: {error}"
            if why is not None:
                await self.unrecorded(f"step {name!r}", why)
            return results[0]
        finally:
            self._running.remove(path)
        self.has_finished_tools |= is_tool
        if is_recording:
            self._note(path, record)
        return results[0] if results else load(record)

    def _current_scope(self) -> _StepScope:
        current = _scope.get()
        return current if current is not None and current.turn is self else self._root

    def add_usage(self, usage: Usage) -> None:
        """Count a paid model call that is not a step of its own."""
        self.usage += usage

    def decline(self, why: str | None = None) -> None:
        """Leave the running step unrecorded, so that it runs again. The steps inside it stay recorded."""
        scope = self._current_scope()
        scope.is_declined = True
        scope.why_declined = why

    async def unrecorded(self, what: str, why: str) -> None:
        """Report a call that can't be replayed faithfully, and so runs again in a retry."""
        if what not in self._reported:
            self._reported.add(what)
            logger.warning("a retried turn of %r repeats %s: %s", self.identity.agent, what, why)
        if self._store_step is not None:
            await self._store_step(self._current_scope().child(f"not recorded: {what}"), lambda: asyncio.sleep(0, why))

    @asynccontextmanager
    async def open_step(
        self,
        name: str,
        *,
        dump: Callable[[Any], Any] = lambda result: result,
        load: Callable[[Any], Any] = lambda record: record,
        usage: Callable[[Any], Usage] | None = None,
        key: object = None,
    ) -> AsyncIterator[OpenStep]:
        """As ``step``, for a generator that streams a model's response: unless it is replayed, the block calls.

        The block sets the ``result``. Parts and steps within it are not recorded with it.
        """
        loop = asyncio.get_running_loop()
        is_replayed: asyncio.Future[bool] = loop.create_future()
        result: asyncio.Future[Any] = loop.create_future()

        async def wait_for_block() -> Any:
            is_replayed.set_result(False)
            value = await result
            if step.is_declined:
                self.decline(step.why_declined)
            return value

        def end(_: object) -> None:
            if not is_replayed.done():
                is_replayed.set_result(True)

        task = create_task(self.step(name, wait_for_block, dump=dump, load=load, usage=usage, key=key, is_tool=False))
        task.add_done_callback(end)
        try:
            step = OpenStep(True, task.result()) if await is_replayed else OpenStep(False, None)
            yield step
            result.set_result(step.result)
            await task
        finally:
            task.cancel()

    def _note(self, path: str, record: Any) -> None:
        steps = self.notes.steps
        for inner in [known for known in steps if known.startswith(path)]:
            del steps[inner]
        steps[path] = record

    async def run(self, work: Callable[[], Awaitable[T]], caller: CancellationToken) -> T:
        """For the host: run the turn until it ends. Raises PausedError if it asks instead."""

        async def run_in_scope() -> T:
            with self.token.sharing(_scope, self._root):
                return await work()

        try:
            return await self.token.run(self.identity, run_in_scope, caller)
        except (Exception, asyncio.CancelledError):
            if self._is_paused and not caller.is_cancelled():
                raise PausedError from None
            raise
        finally:
            self.has_ended = True
            if self._pausing is not None:
                self._pausing.cancel()

    async def _ask(self, scope: _StepScope, request: InputRequest) -> Any:
        # The tool runs again, and must not get this approval for a request that has changed meanwhile.
        path = f"{scope.path}{scope.child('ask')} {digest_of(vars(request))}"
        if path in self.notes.answers:
            return self.notes.answers[path]
        self.requests[path] = replace(request, id=path)
        loop = asyncio.get_running_loop()
        if self._pausing is None:
            self._pausing = loop.call_later(SETTLE_S, self._pause, loop.time() + MAX_SETTLE_S)
        try:
            await loop.create_future()
        finally:
            if not self._is_paused:  # the tool has given up, for example after a timeout
                del self.requests[path]

    def _pause(self, deadline_s: float) -> None:
        loop, self._pausing = asyncio.get_running_loop(), None
        if not self.requests:
            return
        is_settled = all(any(asking.startswith(path) for asking in self.requests) for path in self._running)
        if is_settled or loop.time() >= deadline_s:
            self._is_paused = self.token.abort()
        else:
            self._pausing = loop.call_later(SETTLE_S, self._pause, deadline_s)


def current_context() -> TurnContext | None:
    """Return the context of the turn that this task works on; None outside a turn."""
    scope = _scope.get()
    return None if scope is None or (scope.turn.has_ended and not scope.turn.token.is_cancelled()) else scope.turn


async def ask(
    text: str, *, kind: Literal["approval", "question"] = "question", tool: str | None = None, arguments: Any = None
) -> Any:
    """In a tool of a hosted agent: end the turn with a request, and return its answer in the turn that brings it.

    The tool then runs again from its start, with any steps inside it, so ask before it has an effect. The model calls
    and tool calls that have finished are not repeated. If the tool then asks with other arguments or another text, that
    is a new request.

    Args:
        text: What to show to the person.
        kind: An ``"approval"`` is answered with True or False, a ``"question"`` with any JSON value.
        tool: The name of the tool, for the request.
        arguments: JSON data that describes the request.

    Returns:
        The answer.

    Raises:
        RuntimeError: No turn of a conversation is running.
    """
    if not isinstance(text, str):
        raise TypeError(f"ask({text!r:.80}): write the question as a string, and pass data as arguments=")
    if kind not in ("approval", "question"):
        raise ValueError(f"kind={kind!r}: write 'approval' or 'question'")
    scope = _scope.get()
    if scope is None or scope.turn.has_ended:
        raise RuntimeError("ask() works only in a turn of a conversation with an agent that was passed to host()")
    return await scope.turn._ask(scope, InputRequest("", kind, text, tool, to_json(arguments)))  # noqa: SLF001
