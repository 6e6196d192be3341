"""The events of a run."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from itertools import takewhile
from typing import Any, NamedTuple

import msgspec

from zmqagents.conversations import (
    HistoryEntry,
    InputRequest,
    TextDelta,
    ToolCall,
    TurnResponse,
    Usage,
)
from zmqagents.conversations.messages import SHARED_STATE, CustomEvent, ReasoningDelta, TurnPart
from zmqagents.http.ag_ui.runs import RunInput, is_frontend_call
from zmqagents.http.ag_ui.thread import Card, FileLinks, Message, Thread
from zmqagents.http.bodies import encode_json
from zmqagents.http.jobs import document_of, follow
from zmqagents.http.problems import problem_of
from zmqagents.http.turns import (
    MaskedConversation,
    history_since,
    input_of,
    part_of,
    prompt_of,
    response_of,
)
from zmqagents.runtime.durable.jobs.handle import Job, JobPart, JobStatus


class _OpenMessage(NamedTuple):
    """The text or the reasoning that is being streamed."""

    kind: str
    source: str
    message: Message
    pieces: list[str]

    def event(self, stage: str, **members: Any) -> bytes:
        return encode_event(f"{self.kind.upper()}_MESSAGE_{stage}", messageId=self.message["id"], **members)


class RunStream:
    """The events of one run. It also follows the unfinished turns before the run's own, as after a reload."""

    def __init__(self, run: RunInput, chat: MaskedConversation, links: FileLinks) -> None:
        self._ids = {"threadId": run.thread_id, "runId": run.run_id}
        self._chat = chat
        self._links = links
        self._thread = Thread([])
        self._client_roles = {message.id: message.role for message in run.messages}
        """The messages that the client has, by id, in its order."""
        self._earlier: list[HistoryEntry] = []
        """The history on which the present turn builds."""
        self._announced: set[str] = set()
        """The ids of the tool calls that this run has started."""
        self._streamed: list[Message] = []
        """The texts of the present attempt."""
        self._open: _OpenMessage | None = None
        self._state: dict[str, Any] | None = None if run.resume else {}
        """The shared state that was sent last. An empty one spares a new page's own, but must undo a dismissed turn."""

    async def events(self, jobs: list[Job], last_id: str | None) -> AsyncGenerator[bytes, None]:
        """From RUN_STARTED to RUN_FINISHED or RUN_ERROR. The turns after ``last_id`` belong to other runs."""
        yield encode_event("RUN_STARTED", **self._ids)
        try:
            document = None
            for job in jobs:
                async with aclosing(self._turn_events(job)) as events:
                    async for event in events:
                        yield event
                document = await document_of(job, response_of)
                if document.state == "failed":  # its message stays on the page, for Retry
                    yield await self._begin_turn(job)
                elif document.state == "cancelled":
                    yield await self._after_cancellation(job)
                else:
                    yield await self._reconcile(job.id, document.response) + await self._stored_state()
                if job.id == last_id:
                    break
            if document is None:  # no turn was running, so the client gets the thread and its open requests
                yield self._show(Thread(await self._chat.history())) + await self._stored_state()
                yield self._finish(TurnResponse())
            elif document.state == "cancelled":
                yield encode_event("RUN_FINISHED", **self._ids, outcome={"type": "cancelled"})
            elif document.error is not msgspec.UNSET:
                yield encode_event("RUN_ERROR", message=document.error["detail"], code=document.error["code"])
            else:
                yield self._finish(document.response)
        except Exception as error:  # noqa: BLE001 - the protocol's way to report it
            problem = problem_of(error)
            yield encode_event("RUN_ERROR", message=problem.detail, code=problem.code)

    def _finish(self, response: TurnResponse) -> bytes:
        requests = self._thread.requests
        cards = [card for _, card in requests if card is not None]
        calls = [self._call_events(card) for card in cards if card.call_id not in self._announced]
        outcome: dict[str, Any] | None = None
        if requests and all(is_frontend_call(request) for request, _ in requests):
            outcome = {"type": "success", "pendingToolCallIds": [card.call_id for card in cards]}
        elif requests:
            outcome = {"type": "interrupt", "interrupts": [_interrupt(*one) for one in requests]}
        members = {"result": response.output, "outcome": outcome, "usage": _usage(response.usage)}
        return b"".join(calls) + encode_event("RUN_FINISHED", **self._ids, **members)

    async def _turn_events(self, job: Job) -> AsyncGenerator[bytes, None]:
        yield await self._begin_turn(job)
        async with aclosing(follow(job)) as items:
            async for item in items:
                if not isinstance(item, JobStatus):
                    yield b"".join([await self._events_of(job, part) for part in item])

    async def _events_of(self, job: Job, sent: JobPart) -> bytes:
        retraction = await self._begin_turn(job) if sent.restarted else b""
        part = part_of(sent.message)
        return retraction + b"".join(() if part is None else self._part_events(part))

    async def _begin_turn(self, job: Job) -> bytes:
        """Set the client to where it is before this turn's response, which retracts an earlier attempt."""
        message = await job.message()
        ends = (job.id, getattr(message, "replaces", ""))
        self._earlier = list(takewhile(lambda entry: entry.turn_id not in ends, await self._chat.history()))
        self._announced.clear()
        self._streamed = []
        thread = Thread(self._earlier)
        thread.begin_turn(job.id, await input_of(job))
        return self._show(thread) + await self._stored_state(_state_in(message))

    async def _after_cancellation(self, job: Job) -> bytes:
        await self._chat.wait_for_stops()
        history = await self._chat.history()
        is_kept = any(entry.turn_id == job.id for entry in history)
        return self._show(Thread(history)) + await self._stored_state(
            None if is_kept else _state_in(await job.message())
        )

    def _part_events(self, part: TurnPart) -> Iterator[bytes]:
        if isinstance(part, CustomEvent) and isinstance(part.data, dict) and SHARED_STATE in part.data:
            yield self._state_event({**(self._state or {}), **part.data[SHARED_STATE]})
        elif isinstance(part, CustomEvent):
            yield encode_event("CUSTOM", name=part.source or "custom", value=part.data)
        elif isinstance(part, TextDelta | ReasoningDelta):
            yield from self._text_events(part)
        elif isinstance(part, ToolCall):
            yield self._end_text() + self._call_events(self._thread.add_call(part))
        elif (result := self._thread.add_result(part)) is not None:
            yield self._end_text() + self._result_event(result)

    def _text_events(self, part: TextDelta | ReasoningDelta) -> Iterator[bytes]:
        kind = "text" if isinstance(part, TextDelta) else "reasoning"
        begins_message = not part.text and part.source
        if self._open is not None and (begins_message or (self._open.kind, self._open.source) != (kind, part.source)):
            yield self._end_text()
        if not part.text:
            return
        if self._open is None:
            message = self._thread.add_text(kind, part.source)
            self._open = _OpenMessage(kind, part.source, message, [])
            self._streamed.append(message)
            self._client_roles[message["id"]] = message["role"]
            if kind == "reasoning":
                yield encode_event("REASONING_START", messageId=message["id"])
            yield self._open.event("START", role=message["role"], name=message.get("name"))
        self._open.pieces.append(part.text)
        yield self._open.event("CONTENT", delta=part.text)

    def _end_text(self) -> bytes:
        ended, self._open = self._open, None
        if ended is None:
            return b""
        ended.message["content"] = "".join(ended.pieces)
        span = encode_event("REASONING_END", messageId=ended.message["id"]) if ended.kind == "reasoning" else b""
        return ended.event("END") + span

    def _call_events(self, card: Card) -> bytes:
        """For a call that the client has already, they update its arguments."""
        is_known = card.message_id in self._client_roles
        self._announced.add(card.call_id)
        self._client_roles[card.message_id] = "assistant"
        return (
            encode_event(
                "TOOL_CALL_START", toolCallId=card.call_id, toolCallName=card.name, parentMessageId=card.message_id
            )
            + encode_event("TOOL_CALL_ARGS", toolCallId=card.call_id, delta=card.arguments)
            + encode_event("TOOL_CALL_END", toolCallId=card.call_id)
            # @ag-ui/client 1.0.2, which CopilotKit uses, appends the arguments to those that it has.
            + (self._show(self._thread) if is_known else b"")
        )

    def _result_event(self, result: Message) -> bytes:
        self._client_roles[result["id"]] = "tool"
        ids = {"messageId": result["id"], "toolCallId": result["toolCallId"]}
        return encode_event("TOOL_CALL_RESULT", **ids, content=result["content"])

    async def _reconcile(self, turn_id: str, response: TurnResponse) -> bytes:
        """Bring the client to what the history has. Parts die with their worker, and not all that is said streams."""
        own = (await history_since(self._chat, turn_id))[:2]
        texts = [one for entry in own for one in entry.messages if one.kind == "text"]
        ends_with_text = self._open is not None and self._open.kind == "text"
        events = [self._end_text()]
        if texts and not ends_with_text and all(one["content"] != texts[-1].text for one in self._streamed):
            # For clients that read only the events, and no snapshots.
            events += [*self._text_events(TextDelta(texts[-1].text, texts[-1].source)), self._end_text()]
        events += map(self._result_event, self._thread.end_turn(response.requests))
        recorded = Thread([*self._earlier, *own])
        if _outline(recorded.messages(self._links)) != _outline(self._thread.messages(self._links)):
            events.append(self._show(recorded))
        return b"".join(events)

    def _show(self, thread: Thread) -> bytes:
        """Replace the client's messages with those of this thread."""
        ended = self._end_text()
        self._thread = thread
        snapshots = [thread.messages(self._links)]
        old, new = self._client_roles, {message["id"]: message["role"] for message in snapshots[0]}
        self._client_roles = new
        retained = [one for one in old if one in new]
        reasoning = [one for one in old if old[one] == "reasoning"]
        # Clients append the messages that are new to them. If that gives another order, they start from nothing.
        if retained != list(new)[: len(retained)] or not new.keys() >= set(reasoning):
            # They retain reasoning through a snapshot without any, unless it has got another role first.
            disguised = [{"id": one, "role": "assistant", "content": ""} for one in reasoning]
            snapshots[:0] = [disguised, []] if disguised else [[]]
        return ended + b"".join(encode_event("MESSAGES_SNAPSHOT", messages=one) for one in snapshots)

    async def _stored_state(self, sent: Any = None) -> bytes:
        """``sent`` is the client's state in a turn that has not stored it, which the page must not lose."""
        state = await self._chat.shared_state_with(sent)
        return b"" if state is None else self._state_event(state)

    def _state_event(self, state: dict[str, Any]) -> bytes:
        is_known, self._state = state == self._state, state
        return b"" if is_known else encode_event("STATE_SNAPSHOT", snapshot=state)


def _state_in(message: object) -> Any:
    return getattr(message, "context", {}).get("state")


def _outline(messages: list[Message]) -> list[Any]:
    """What must be equal for a client to need no snapshot. It may retain a result that the history has abridged."""
    return [(one["id"], one.get("toolCallId") or one.get("content")) for one in messages]


def encode_event(kind: str, **members: Any) -> bytes:
    """Return a server-sent event. Optional members must be omitted, not null."""
    present = {name: value for name, value in members.items() if value is not None}
    return b"data: %b\n\n" % encode_json({"type": kind, **present})


def _usage(usage: Usage) -> list[dict[str, int]] | None:
    total = usage.input_tokens + usage.output_tokens
    tokens = {"inputTokens": usage.input_tokens, "outputTokens": usage.output_tokens, "totalTokens": total}
    return [tokens] if total else None


def _interrupt(request: InputRequest, card: Card | None) -> dict[str, Any]:
    interrupt: dict[str, Any] = {"id": request.id, "reason": request.kind, "message": prompt_of(request)}
    if card is not None:
        interrupt["toolCallId"] = card.call_id
    if request.kind == "approval":
        interrupt["responseSchema"] = {"type": "boolean"}
    if request.tool is not None or request.arguments is not None:
        interrupt["metadata"] = {"tool": request.tool, "arguments": request.arguments}
    if request.approvers is not None:
        interrupt["metadata"] = {**interrupt.get("metadata", {}), "approvers": request.approvers}
    return interrupt
