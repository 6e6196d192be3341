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
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any, Generic, Literal, TypeVar

from autogen_core import CancellationToken

from zmqagents._tasks import create_task
from zmqagents.conversations.journal import StepStore, StoreStep
from zmqagents.conversations.ledger import Kind, Ledger, Path
from zmqagents.conversations.messages import (
    CustomEvent,
    Decision,
    InputRequest,
    TextDelta,
    ToolResult,
    TurnInput,
    TurnPart,
    Usage,
    to_json,
)
from zmqagents.conversations.notes import TurnNotes
from zmqagents.conversations.step_names import StepNames
from zmqagents.conversations.turn import Turn, TurnToken, digest_of
from zmqagents.errors import MessageTooLargeError, SerializationError

logger = logging.getLogger("zmqagents")

T = TypeVar("T")

SETTLE_S = 0.02  # for the parallel tools of one model response to start, and to ask as well
MAX_SETTLE_S = 60.0  # for running steps to finish before a turn pauses; they may need a lock that the asking one holds
MAX_REPORTED = 1_000  # warnings per hosted agent; an adapter may put a call's id into each


@dataclass(eq=False)
class _StepScope:
    """A turn, or a running step."""

    turn: TurnContext
    outer: _StepScope | None = None
    names: Path = ()
    kind: Kind = "other"
    """A step that is neither a model call nor a tool becomes what it contains, a tool before a model call."""
    is_declined: bool = False
    why_declined: str | None = None
    sources: dict[str, str] = field(default_factory=dict)
    """The source under which it streams, by the source that the adapter gave."""
    contains: set[Kind] = field(default_factory=set)

    @property
    def path(self) -> str:
        return _text_of(self.names)

    def final_kind(self) -> Kind:
        if self.kind != "other":
            return self.kind
        if "tool" in self.contains:
            return "tool"
        return "model" if "model" in self.contains else "other"

    def add_content(self, kind: Kind) -> None:
        self.contains.add(kind)
        if self.outer is not None:
            self.outer.add_content(kind)


_scope: ContextVar[_StepScope | None] = ContextVar("zmqagents_turn_scope", default=None)


@dataclass
class _Call(Generic[T]):
    """The arguments of a step, and the function's result if it has run."""

    function: Callable[[], Awaitable[T]]
    dump: Callable[[T], Any]
    usage: Callable[[T], Usage] | None
    results: list[T] = field(default_factory=list)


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


class TurnContext:
    """One attempt at a turn. Its methods also work from the event loop of a synchronous tool's thread."""

    def __init__(
        self,
        identity: Turn,
        input: TurnInput,  # noqa: A002
        state: Any,
        token: TurnToken,
        *,
        send: Callable[[TurnPart], Awaitable[None]] | None = None,
        store_step: StoreStep | None = None,
        journal: StepStore | None = None,
        notes: TurnNotes | None = None,
        is_streaming: bool = True,
        options: Mapping[str, Any] | None = None,
        reported: set[str] | None = None,
        on_usage: Callable[[Usage], None] | None = None,
    ) -> None:
        self.identity = identity
        """The same as ``current_turn()``."""
        self.input = input
        """Its ``answers`` are complete and valid, and have the ids that the adapter gave its requests."""
        self.state = state
        """From the last ``TurnResult``; None in the first turn. Don't change it: a rollback needs it."""
        self.token = token
        """Cancelled when the turn is aborted."""
        self.is_streaming = is_streaming
        """If False, nobody reads the parts as they come: don't make the model stream."""
        self.options = options or {}
        """What the host's ``options`` function has returned for this turn."""
        self.notes = notes or TurnNotes()
        self.requests: dict[str, InputRequest] = {}
        self.has_ended = False
        self.is_catching_up = bool(self.notes.steps)
        """Whether it still replays a turn that has called ``ask``, and has streamed its text already."""
        self._send = send
        self._journal = journal if store_step is None else StepStore(store_step)
        self._reported = set() if reported is None else reported
        self._ledger = Ledger(self._journal, on_usage)
        self._names = StepNames(self._remember_key)
        self._loop = asyncio.get_running_loop()
        self._root = _StepScope(self)
        self._running: set[_StepScope] = set()
        self._sent_earlier = Counter(self.notes.sent)
        self._pausing: asyncio.TimerHandle | None = None
        self._is_paused = False

    @property
    def is_durable(self) -> bool:
        """Whether the turn is a job whose steps are stored."""
        return self._journal is not None

    @property
    def usage(self) -> Usage:
        """The tokens of the paid model calls of this turn, in all its attempts."""
        return self._ledger.usage

    @property
    def has_finished_tools(self) -> bool:
        """Whether a tool has finished in this turn, or in a paused one that it continues."""
        return self.notes.has_tools

    # -- parts -------------------------------------------------------------------------------------------------

    async def emit(self, part: TurnPart) -> None:
        """Stream a part to the caller. Within a step, it is stored with the step, and sent again on replay."""
        if not self._is_on_loop():
            return await _run_on(self._loop, self.emit(part))
        scope = self._current_scope()
        if isinstance(part, TextDelta):
            part = self._with_own_source(scope, part)
        elif isinstance(part, ToolResult) and not part.is_error and scope.kind == "other":  # a tool that is no step
            scope.add_content("tool")
            self.notes.has_tools = True
            self._ledger.clear_suspects(self._ledger.suspects())
        if not self._is_repeat(part) and self._send is not None:
            await self._send(part)
        return None

    def _is_repeat(self, part: TurnPart) -> bool:
        """Whether the paused turn that this one continues has streamed the part."""
        if isinstance(part, TextDelta | CustomEvent):
            return self.is_catching_up
        name = f"{type(part).__name__} {part.name} {part.id}"
        if self._sent_earlier[name] > 0:
            self._sent_earlier[name] -= 1
            return True
        self.notes.sent.append(name)
        return False

    def _with_own_source(self, scope: _StepScope, part: TextDelta) -> TextDelta:
        """Concurrent steps stream under different sources, so that a client can tell their texts apart."""
        if part.source not in scope.sources:
            beside = (one for one in self._running if not scope.path.startswith(one.path))
            taken = {source for one in beside if not one.path.startswith(scope.path) for source in one.sources.values()}
            numbered = (part.source if number == 1 else f"{part.source} #{number}".lstrip() for number in count(1))
            scope.sources[part.source] = next(source for source in numbered if source not in taken)
        source = scope.sources[part.source]
        return part if source == part.source else replace(part, source=source)

    # -- steps -------------------------------------------------------------------------------------------------

    async def step(
        self,
        name: str,
        function: Callable[[], Awaitable[T]],
        *,
        dump: Callable[[T], Any] = lambda result: result,
        load: Callable[[Any], T] = lambda record: record,
        usage: Callable[[T], Usage] | None = None,
        key: object = None,
        is_tool: bool = True,
    ) -> T:
        """Run a model call or a tool call, unless an earlier attempt at this turn has finished it.

        An exception that the turn has survived is recorded too, and a replay raises it again.

        Args:
            name: Identifies the step, together with the count of equal names in the enclosing step. Include the id of
                a tool call, and never a prompt.
            function: Makes the call.
            dump: Converts the result to JSON data or standard Python values. If it raises, or the record is too large,
                the step is not recorded, and the host says so.
            load: The inverse of ``dump``. It is called only on replay.
            usage: Returns the tokens of a result, and marks the step as a model call. If the turn fails before a tool
                has acted on a model's answer, the retry asks for it again.
            key: Plain data that tells concurrent steps of one name apart, such as the last message of the prompt.
            is_tool: False for a step that only groups calls, such as a graph's node.

        Returns:
            The function's result, or the recorded one.
        """
        if not self._is_on_loop():
            caller = asyncio.get_running_loop()

            async def call_back() -> T:
                return await function()

            options: dict[str, Any] = {"dump": dump, "load": load, "usage": usage, "key": key, "is_tool": is_tool}
            return await _run_on(self._loop, self.step(name, lambda: _run_on(caller, call_back()), **options))
        outer = self._current_scope()
        call = _Call(function, dump, usage)
        async with self._names.using(outer.path, name, key) as numbered:
            scope = _StepScope(self, outer, (*outer.names, numbered))
            if usage is not None:
                scope.kind = "model"
            elif is_tool:
                scope.kind = "tool"
            record = await self._take_step(scope, call)
        if scope.why_declined is not None:
            await self.unrecorded(" ".join(name.split()[:2]), scope.why_declined)  # without the id of the call
        return call.results[0] if call.results else load(record)

    async def _take_step(self, scope: _StepScope, call: _Call[Any]) -> Any:
        """Return the step's record, from the notes, the journal or its function."""
        path, answers_before, started_s = scope.path, self._ledger.suspects(), self._loop.time()
        is_noted = self.notes.has_outcome(path)
        self.notes.moves_on()
        self._running.add(scope)
        try:
            record = await (self.notes.replay(path) if is_noted else self._store(scope, call))
        except Exception as error:
            self._ledger.add_failure(scope.names, scope.kind, error)
            if not is_noted and not scope.is_declined:
                self.notes.add_failure(path, error)
            raise
        except asyncio.CancelledError:
            if not is_noted and not scope.is_declined and not self.token.is_cancelled():  # as by a timeout
                self.notes.add_failure(path, self._loop.time() - started_s)
            raise
        finally:
            self._running.remove(scope)
        if not is_noted and not scope.is_declined:
            self.notes.add_result(path, record)
        is_control_flow = scope.is_declined and scope.why_declined is None
        if not is_control_flow:
            self._account_for(scope, answers_before, has_run=bool(call.results), is_noted=is_noted)
        return record

    def _account_for(self, scope: _StepScope, answers_before: list[Path], *, has_run: bool, is_noted: bool) -> None:
        """A step has finished."""
        kind = scope.final_kind()
        if scope.kind == "other" and not has_run:  # a replay hides what it contained
            kind = "other" if is_noted else self._ledger.kind_of(scope.names)
        scope.add_content(kind)
        if kind == "tool":
            self.notes.has_tools = True
            self._ledger.clear_suspects(answers_before, inside=scope.names)
        elif kind == "model" and not is_noted and not scope.is_declined:
            self._ledger.add_suspect(scope.names)

    async def _store(self, scope: _StepScope, call: _Call[Any]) -> Any:
        await self.notes.wait_if_cancelled(scope.path)
        if self.is_catching_up and not self.notes.has_steps_in(scope.path):
            self.is_catching_up = False
        if self._journal is None:
            return await self._perform(scope, call)
        try:
            return await self._journal.step(
                scope.names[-1], lambda: self._perform(scope, call), is_tool=scope.kind == "tool"
            )
        except (SerializationError, MessageTooLargeError) as error:
            if not call.results:  # the function has raised it
                raise
            scope.is_declined = True
            scope.why_declined = f"its result can't be stored: {error}"
            return None

    async def _perform(self, scope: _StepScope, call: _Call[Any]) -> Any:
        previous = _scope.set(scope)
        try:
            result = await call.function()
            call.results.append(result)
            return self._record_of(scope, call, result)
        finally:
            _scope.reset(previous)
            # A step that ends with its turn was not cancelled by the agent, and must run in the next attempt.
            is_cut_off = self.token.is_cancelled() and not call.results
            if self._journal is not None and (scope.is_declined or is_cut_off):
                self._journal.discard()

    def _record_of(self, scope: _StepScope, call: _Call[Any], result: Any) -> Any:
        has_no_result = scope.is_declined and result is None
        if call.usage is not None and not has_no_result:
            self.add_usage(call.usage(result))
        if scope.is_declined:
            return None
        try:
            record = call.dump(result)
        except Exception as error:  # noqa: BLE001 - the call has succeeded, so the turn continues
            self.decline(f"its result can't be stored: {error!r:.200}")
            return None
        self._ledger.set_kind(scope.names, scope.final_kind())
        return record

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
        outcome: asyncio.Future[Any] = loop.create_future()
        step = OpenStep(False, None)

        async def wait_for_block() -> Any:
            is_replayed.set_result(False)
            try:
                return await outcome
            finally:
                if step.is_declined:
                    self.decline(step.why_declined)

        def end(_: object) -> None:
            if not is_replayed.done():
                is_replayed.set_result(True)

        task = create_task(self.step(name, wait_for_block, dump=dump, load=load, usage=usage, key=key, is_tool=False))
        task.add_done_callback(end)
        try:
            if await is_replayed:
                yield OpenStep(True, task.result())
                return
            try:
                yield step
            except GeneratorExit:  # the reader has stopped early; as a cancelled step, it would hang in a replay
                step.decline()
                raise
            except Exception as error:  # noqa: BLE001 - the step records it, and raises it below
                outcome.set_exception(error)
            else:
                outcome.set_result(step.result)
            await task
        finally:
            task.cancel()

    def decline(self, why: str | None = None) -> None:
        """Leave the running step unrecorded, so that it runs again. The steps inside it stay recorded.

        Args:
            why: The reason, for ``unrecorded``. Leave it out if the step has not finished, as when it interrupts.
        """
        scope = self._current_scope()
        scope.is_declined = True
        scope.why_declined = why

    async def unrecorded(self, what: str, why: str) -> None:
        """Report a call that can't be replayed faithfully, and so runs again in a retry.

        The host logs each ``what`` once, and the job's timeline shows it.
        """
        if not self._is_on_loop():
            return await _run_on(self._loop, self.unrecorded(what, why))
        if what not in self._reported and len(self._reported) < MAX_REPORTED:
            self._reported.add(what)
            logger.warning("a retried turn of %r repeats %s: %s", self.identity.agent, what, why)
        if self._journal is not None:
            name = self._names.next(self._current_scope().path, f"not recorded: {what}")
            await self._journal.step(name, lambda: asyncio.sleep(0, why), is_tool=False)
        return None

    def add_usage(self, usage: Usage) -> None:
        """Count a paid model call that is not a step of its own, or whose step has failed."""
        if self._is_on_loop():
            self._current_scope().add_content("model")
            self._ledger.add_usage(usage)
        else:
            self._loop.call_soon_threadsafe(self.add_usage, usage)

    def _remember_key(self, entry: Any) -> None:
        self.notes.keys.append(entry)
        self._ledger.add_key(entry)

    def _current_scope(self) -> _StepScope:
        current = _scope.get()
        return current if current is not None and current.turn is self else self._root

    def _is_on_loop(self) -> bool:
        try:
            return asyncio.get_running_loop() is self._loop
        except RuntimeError:
            return False

    # -- running and pausing -----------------------------------------------------------------------------------

    async def run(self, work: Callable[[], Awaitable[T]], caller: CancellationToken) -> T:
        """For the host: run the turn until it ends. Raises PausedError if it asks instead."""

        async def run_in_scope() -> T:
            with self.token.sharing(_scope, self._root):
                await self._restore()
                result = await work()
                for name in self._names.repeated():
                    await self.unrecorded(name, "its concurrent calls had other inputs in the earlier attempt")
                return result

        try:
            return await self.token.run(self.identity, run_in_scope, caller)
        except (Exception, asyncio.CancelledError) as error:
            if self._is_paused and not caller.is_cancelled():
                raise PausedError from None
            if isinstance(error, Exception):
                await self._ledger.end_with(self.token.cause_of(error))
            raise
        finally:
            self.has_ended = True
            if self._pausing is not None:
                self._pausing.cancel()

    async def _restore(self) -> None:
        await self._ledger.load()
        self.notes.keys += self._ledger.keys
        self._names.restore(self.notes.keys)
        for names in self._ledger.fatal:
            self.notes.forget_failure(_text_of(names))

    async def ask(self, request: InputRequest, *, is_editable: bool = False) -> tuple[Any, Decision]:
        """As the function ``ask``, for an adapter: also returns what accompanies the answer to an approval.

        Args:
            request: Its id is ignored.
            is_editable: Whether the adapter applies the decision's ``arguments``.
        """
        if not self._is_on_loop():
            return await _run_on(self._loop, self.ask(request, is_editable=is_editable))
        outer = self._current_scope().path
        # The tool runs again, and must not get this approval for a request that has changed meanwhile.
        path = f"{outer}{self._names.next(outer, 'ask')} {digest_of(vars(request))}"
        self.notes.moves_on()
        if path not in self.notes.answers:
            if is_editable:
                self.notes.editable.append(path)
            await self._wait_for_pause(replace(request, id=path))
        if path in self.notes.newest_answers:
            self.is_catching_up = False
        return self.notes.answers[path], self.input.decisions.get(path, Decision())

    async def _wait_for_pause(self, request: InputRequest) -> None:
        """Ends only by cancellation."""
        self.requests[request.id] = request
        if self._pausing is None:
            self._pausing = self._loop.call_later(SETTLE_S, self._pause, self._loop.time() + MAX_SETTLE_S)
        try:
            await self._loop.create_future()
        finally:
            if not self._is_paused:  # the tool has given up, for example after a timeout
                del self.requests[request.id]

    def _pause(self, deadline_s: float) -> None:
        self._pausing = None
        if not self.requests:
            return
        is_settled = all(any(asking.startswith(scope.path) for asking in self.requests) for scope in self._running)
        if is_settled or self._loop.time() >= deadline_s:
            self._is_paused = self.token.abort()
        else:
            self._pausing = self._loop.call_later(SETTLE_S, self._pause, deadline_s)


def _text_of(path: Path) -> str:
    return "".join(f"{name}/" for name in path)


async def _run_on(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Run in the event loop of another thread, with the current context variables."""
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))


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
    answer, _ = await scope.turn.ask(InputRequest("", kind, text, tool, to_json(arguments)))
    return answer
