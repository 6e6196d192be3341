"""The Core agent behind each conversation.

A conversation is the snapshot that was taken after its last successful turn: the adapter's state and the transcript.
A turn reads it and, if it succeeds, replaces it. So nothing needs undoing after a failure, and ``save_state`` never
waits for a turn.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any, ClassVar, TypeAlias, cast

from autogen_core import MessageContext, RoutedAgent, rpc
from autogen_core.exceptions import CantHandleException

from zmqagents.conversations.adapter import Adapter, TurnResult
from zmqagents.conversations.context import PausedError, TurnContext
from zmqagents.conversations.journal import TurnJournal
from zmqagents.conversations.messages import (
    ConversationDismissal,
    ConversationPart,
    ConversationQuery,
    ConversationResponse,
    ConversationTurn,
    ConversationView,
    InputRequest,
    TextDelta,
    TurnInput,
    TurnPart,
    TurnResponse,
    dump,
    load,
)
from zmqagents.conversations.notes import TurnNotes
from zmqagents.conversations.order import TurnOrder
from zmqagents.conversations.source import AgentSource
from zmqagents.conversations.transcript import Transcript, check_input
from zmqagents.conversations.turn import Turn, TurnToken, digest_of
from zmqagents.errors import JobError, StateError
from zmqagents.runtime.calls.streaming import send_part
from zmqagents.runtime.context import running_handler
from zmqagents.runtime.durable.jobs.steps import is_recording
from zmqagents.runtime.limits.concurrency import concurrency, interleave
from zmqagents.runtime.runtime import ZmqAgentRuntime
from zmqagents.runtime.serialization.state import FrozenState

TRANSCRIPT_KEY = "conversation"
DEFAULT_MAX_HISTORY = 1_000

Work: TypeAlias = Callable[[Any, TurnContext], Awaitable[TurnResult]]
Send: TypeAlias = Callable[[TurnPart], Awaitable[None]]


class HostedAgent(RoutedAgent):
    """Refuses calls that are not turns. A RoutedAgent would respond with None, and a job would seem to succeed."""

    async def on_unhandled_message(self, message: Any, ctx: MessageContext) -> None:
        """Raises CantHandleException for a call or job."""
        if ctx.is_rpc:
            raise CantHandleException(
                f"hosted agent {self.id.type!r} takes no {type(message).__name__}: send a string, or use Conversation"
                " or RemoteAgent"
            )
        await super().on_unhandled_message(message, ctx)


@concurrency(per_agent=1)
class ConversationAgent(HostedAgent):
    """One conversation with a hosted agent. Subclasses add the messages and stored forms of a ``RemoteAgent``."""

    state_key: ClassVar[str] = "agent"
    """The member of the stored state that the application's ``migrate`` converts."""
    token_class: ClassVar[type[TurnToken]] = TurnToken

    def __init__(self, source: AgentSource, name: str, max_history: int = DEFAULT_MAX_HISTORY) -> None:
        super().__init__(source.first.description or f"The agent {name}")
        self._source = source
        self._name = name
        self._max_history = max_history
        self._adapter: Adapter[Any] | None = None
        self._was_aborted = self._is_in_turn = False
        self._order = TurnOrder()
        self._state: Any = None
        self._transcript = Transcript()
        self._saved: tuple[Any, Transcript, FrozenState] | None = None

    @rpc
    async def on_conversation_turn(self, message: ConversationTurn, ctx: MessageContext) -> ConversationResponse:
        """Take a turn, once per id."""
        known = self._transcript.response_to(message.id, message.input) if message.id else None
        if known is None:
            if not is_job(ctx) and not self._is_in_turn and (ahead := await self._turn_ahead()):
                return ConversationResponse({}, behind=ahead)
            known = await self._converse(load(TurnInput, message.input), message.id or ctx.message_id, ctx, _send_part)
        return ConversationResponse(known)

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        """Answers a text, and remembers the conversation."""
        text: str = (await self._converse(TurnInput(message), ctx.message_id, ctx, _send_text)).get("text", "")
        return text

    @interleave
    @rpc
    async def on_query(self, message: ConversationQuery, ctx: MessageContext) -> ConversationView:  # noqa: ARG002
        """Report the conversation as of its last successful turn."""
        transcript = self._transcript
        if message.turn_id:
            turns = list(filter(None, [transcript.find(message.turn_id)]))
        else:
            count = self._max_history if message.last is None else min(message.last, self._max_history)
            turns = transcript.turns[-count:] if count else []
        return ConversationView(turns, transcript.requests)

    @rpc
    async def on_dismissal(self, message: ConversationDismissal, ctx: MessageContext) -> bool:  # noqa: ARG002
        """Drop the open requests. Returns False if there are none."""
        waiting = self._transcript.waiting
        if waiting is None or message.turn_id not in ("", self._transcript.turns[-1]["id"]):
            return False
        if "before" in waiting:
            self._state, self._was_aborted = self._unpack(waiting["before"]), True
        self._transcript = self._transcript.dismissed()
        return True

    async def _turn_ahead(self) -> str:
        try:
            return await self._order.ahead_of_call(cast("ZmqAgentRuntime", self.runtime), self.id)
        except (StateError, JobError):  # the store has no jobs, or fails; a call doesn't depend on them
            return ""

    async def _wait_for_earlier_turns(self, ctx: MessageContext) -> None:
        if is_recording():
            await self._order.wait_as_job(cast("ZmqAgentRuntime", self.runtime), self.id, ctx.message_id)

    async def _converse(self, given: TurnInput, turn_id: str, ctx: MessageContext, send: Send) -> dict[str, Any]:
        await self._wait_for_earlier_turns(ctx)
        check_input(given, [load(InputRequest, request) for request in self._transcript.requests])
        await self._take_turn(given, turn_id, ctx, lambda adapter, turn: adapter.run(turn), send)
        response: dict[str, Any] = self._transcript.turns[-1]["response"]
        return response

    async def _take_turn(
        self, given: TurnInput, turn_id: str, ctx: MessageContext, work: Work, send: Send | None = None
    ) -> TurnResponse:
        """Run ``work`` with the adapter, and replace the snapshot if it succeeds or asks."""
        if self._is_in_turn:
            raise RuntimeError(
                f"{self.id} is called by its own turn, and could never respond: use another conversation"
            )
        earlier = self._transcript.waiting or {}
        identity = Turn(self._name, self.id.key, turn_id, "" if given.answers is None else earlier["key"])
        resumed, notes = _resumed(given, earlier)
        adapter = await self._ready_adapter()
        journal = TurnJournal(self._transcript.revision) if is_recording() else None
        turn = TurnContext(identity, resumed, self._state, self.token_class(), send=send, journal=journal, notes=notes)
        waiting = {"turns": earlier.get("turns", 0) + 1} | {key: earlier[key] for key in ("before",) if key in earlier}
        self._is_in_turn = True
        try:
            result = await turn.run(lambda: work(adapter, turn), ctx.cancellation_token)
        except PausedError:
            self._was_aborted = True
            result = TurnResult(self._state, TurnResponse(requests=tuple(turn.requests.values())))
            waiting["paused"] = {"input": dump(resumed), **turn.notes.stored()}
            waiting["key"] = identity.idempotency_key  # its tools run again
        except BaseException as error:
            self._was_aborted = True
            cause = turn.token.cause_of(error) if isinstance(error, Exception) and is_job(ctx) else error
            if cause is error:
                raise
            raise cause from None  # so that Retry(on=...) matches
        else:
            waiting["key"] = digest_of([identity.idempotency_key, "answered"])
            if result.response.requests and "before" not in waiting:
                waiting["before"] = self._pack(self._state)
        finally:
            self._is_in_turn = False
        self._transcript = self._transcript.with_turn(identity, given, result.response, waiting, self._max_history)
        self._state = result.state
        return result.response

    async def _ready_adapter(self) -> Any:
        if self._adapter is not None and self._was_aborted and not await self._adapter.recover():
            await self.close()
        self._was_aborted = False
        return self._current_adapter()

    def _current_adapter(self) -> Any:
        if self._adapter is None:
            self._adapter = self._source.create()
        return self._adapter

    def _pack(self, state: Any) -> dict[str, Any]:
        """The members of the stored state that hold the adapter's."""
        return {self.state_key: state}

    def _unpack(self, stored: Mapping[str, Any]) -> Any:
        """The inverse of ``_pack``."""
        return stored[self.state_key]

    async def _stored_members(self) -> dict[str, Any]:
        """The members of the stored state beside the transcript."""
        return self._pack(self._state)

    async def save_state(self) -> Mapping[str, Any]:
        """The conversation as of its last successful turn. Queries leave it unchanged, and cost no encoding."""
        state, transcript = self._state, self._transcript
        if self._saved is None or self._saved[0] is not state or self._saved[1] is not transcript:
            stored = FrozenState(await self._stored_members())
            if transcript.revision:
                stored[TRANSCRIPT_KEY] = transcript.stored()
            self._saved = state, transcript, stored
        return self._saved[2]

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a saved state."""
        self._state, self._transcript = self._unpack(state), Transcript.of(state.get(TRANSCRIPT_KEY, {}))

    async def close(self) -> None:
        """The conversation leaves memory, and what was created for it is closed."""
        adapter, self._adapter = self._adapter, None
        if adapter is not None:
            await self._source.close(adapter)


def is_job(ctx: MessageContext) -> bool:
    """Whether the running handler handles a job."""
    handler = running_handler()
    return ctx.is_rpc and handler is not None and handler.token is not None


def _resumed(given: TurnInput, waiting: Mapping[str, Any]) -> tuple[TurnInput, TurnNotes | None]:
    """The input for the adapter, and the notes of the paused turn that ``given`` answers."""
    if given.answers is None:
        return given, None
    answers = {waiting["ids"][public]: answer for public, answer in given.answers.items()}
    if (paused := waiting.get("paused")) is None:
        return replace(given, answers=answers), None
    return load(TurnInput, paused["input"]), TurnNotes.of(paused, answers)


async def _send_part(part: TurnPart) -> None:
    await send_part(ConversationPart.of(part))


async def _send_text(part: TurnPart) -> None:
    if isinstance(part, TextDelta):
        await send_part(part.text)
