"""The routes of AG-UI, and the events of a run."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmqagents.conversations import (
    Conversation,
    HistoryEntry,
    InputRequest,
    TextDelta,
    ToolCall,
    TurnInput,
    TurnResponse,
    Usage,
)
from zmqagents.conversations.messages import CustomEvent, TurnPart
from zmqagents.http.access import REVOKED_EVENT, check_id
from zmqagents.http.ag_ui.runs import RunInput, RunStarter, files_of, is_frontend_call, stored_file
from zmqagents.http.ag_ui.thread import Card, Message, Thread, response_id
from zmqagents.http.bodies import encode_json, read_struct
from zmqagents.http.event_stream import EventStream
from zmqagents.http.jobs import document_of, follow
from zmqagents.http.problems import ProblemError, problem_of
from zmqagents.http.routing import app_path, route
from zmqagents.http.turns import (
    ConversationService,
    TextDigest,
    history_since,
    input_of,
    open_requests,
    part_of,
    prompt_of,
    replaced_by,
    response_of,
)
from zmqagents.runtime.durable.jobs.handle import Job, JobPart, JobStatus

INLINE_SHARE = 8  # of the largest body, for the thread's files; the rest is for the next message
_SHOWN_MEDIA_TYPE = re.compile(r"(image|audio|video)/[\w.-]+", re.ASCII)  # no +xml, which can have scripts
_FILE_HEADERS = {
    "content-security-policy": "sandbox",
    "x-content-type-options": "nosniff",
    "cache-control": "private, no-cache",
}


class AgUiRoutes:
    """Serves the listed conversations by AG-UI."""

    def __init__(self, service: ConversationService) -> None:
        self._service = service

    def routes(self) -> list[Route]:
        """The protocol has one. The other serves the files that snapshots link to."""
        return [
            route("/ag-ui/{name}", POST=self._run),
            route("/ag-ui/{name}/threads/{thread}/files/{turn}/{number}", GET=self._file),
        ]

    async def _run(self, request: Request) -> Response:
        name = self._service.name_of(request)
        run = await read_struct(request, RunInput)
        chat = self._service.open(request, run.thread_id, "threadId")

        def file_url(turn_id: str, number: int) -> str:
            path = app_path(request, "ag-ui", name, "threads", run.thread_id, "files", turn_id, str(number))
            return f"{request.url.scheme}://{request.url.netloc}{path}"

        thread = Thread(run.messages, file_url, self._service.settings.max_body_bytes // INLINE_SHARE)
        listed = await self._service.jobs_of(chat)  # first, so that a turn which ends now is not missed
        history = await chat.history()
        starter = RunStarter(self._service, chat, run, listed, history)
        job = await starter.start(thread.frontend_results(history))
        jobs = starter.unfinished
        if job is not None and job.id not in [one.id for one in jobs]:
            jobs.append(job)
        events = RunStream(run, chat, thread).events(jobs, None if job is None else job.id)
        # The client doesn't reconnect, and would take a stream that just ends for a complete answer.
        cut_off = _event("RUN_ERROR", message="the server is stopping: run again to continue", code="unavailable")
        request.scope[REVOKED_EVENT] = _event("RUN_ERROR", message="the token was revoked", code="unauthenticated")
        return EventStream(events, cut_off)

    async def _file(self, request: Request) -> Response:
        chat = self._service.open(request, request.path_params["thread"], "thread")
        number = request.path_params["number"]
        if not re.fullmatch("[0-9]{1,9}", number):
            raise ProblemError("not-found", "there is no such file")
        file = stored_file(await files_of(chat, check_id("turn", request.path_params["turn"])), int(number))
        media_type = file.media_type if _SHOWN_MEDIA_TYPE.fullmatch(file.media_type) else "application/octet-stream"
        return Response(file.content, headers=_FILE_HEADERS, media_type=media_type)


class RunStream:
    """The events of one run. It also follows the unfinished turns before the run's own, as after a reload."""

    def __init__(self, run: RunInput, chat: Conversation, thread: Thread) -> None:
        self._ids = {"threadId": run.thread_id, "runId": run.run_id}
        self._chat = chat
        self._thread = thread
        self._client_order = [message.id for message in run.messages]
        self._earlier: list[HistoryEntry] = []
        """The history on which the present turn builds."""
        self._announced: set[str] = set()
        """The ids of the tool calls that this run has started."""
        self._open_message: str | None = None
        self._source = ""
        self._has_text = False
        self._text = TextDigest()
        """Of the open message."""

    async def events(self, jobs: list[Job], last_id: str | None) -> AsyncGenerator[bytes, None]:
        """From RUN_STARTED to RUN_FINISHED or RUN_ERROR. The turns after ``last_id`` belong to other runs."""
        yield _event("RUN_STARTED", **self._ids)
        try:
            document = None
            for job in jobs:
                given = await input_of(job)
                async with aclosing(self._turn_events(job, given)) as events:
                    async for event in events:
                        yield event
                document = await document_of(job, response_of)
                if document.state == "failed":  # its message stays on the page, for Retry
                    yield self._retract(job.id, given)
                else:
                    yield await self._reconcile(job.id, given, document.outcome()[0])
                if job.id == last_id:
                    break
            if document is None:  # no turn was running, so the client gets the thread and its open requests
                history = await self._chat.history()
                self._thread.cards_of(history)
                yield self._snapshot(self._thread.messages(history))
                yield self._finish(TurnResponse(requests=open_requests(history)), history)
            elif document.state == "cancelled":
                yield _event("RUN_FINISHED", **self._ids, outcome={"type": "cancelled"})
            elif document.error is not msgspec.UNSET:
                yield _event("RUN_ERROR", message=document.error["detail"], code=document.error["code"])
            else:
                own = await history_since(self._chat, document.id) if document.response.requests else []
                yield self._finish(document.response, [*self._earlier, *own[:2]])
        except Exception as error:  # noqa: BLE001 - the protocol's way to report it
            problem = problem_of(error)
            yield _event("RUN_ERROR", message=problem.detail, code=problem.code)

    def _finish(self, response: TurnResponse, history: Sequence[HistoryEntry]) -> bytes:
        """``history`` ends with the turn of this response, if that has requests."""
        requests = response.requests
        cards = {request.id: card for request, card in self._thread.cards_of(history)} if requests else {}
        calls = [self._call_events(card) for card in cards.values() if card.call_id not in self._announced]
        outcome: dict[str, Any] | None = None
        if requests and all(map(is_frontend_call, requests)):
            outcome = {"type": "success", "pendingToolCallIds": [card.call_id for card in cards.values()]}
        elif requests:
            outcome = {"type": "interrupt", "interrupts": [_interrupt(one, cards.get(one.id)) for one in requests]}
        members = {"result": response.output, "outcome": outcome, "usage": _usage(response.usage)}
        return b"".join(calls) + _event("RUN_FINISHED", **self._ids, **members)

    async def _turn_events(self, job: Job, given: TurnInput) -> AsyncGenerator[bytes, None]:
        self._earlier = await self._history_before(job)
        yield self._retract(job.id, given)
        async with aclosing(follow(job)) as items:
            async for item in items:
                if not isinstance(item, JobStatus):
                    yield b"".join([await self._events_of(job, given, part) for part in item])

    async def _events_of(self, job: Job, given: TurnInput, sent: JobPart) -> bytes:
        retraction = b""
        if sent.restarted:
            self._earlier = await self._history_before(job)
            retraction = self._retract(job.id, given)
        part = part_of(sent.message)
        return retraction + b"".join(() if part is None else self._part_events(job.id, sent.number, part))

    async def _history_before(self, job: Job) -> list[HistoryEntry]:
        """Without the turns that this one replaces."""
        ends = (job.id, await replaced_by(job))
        history = await self._chat.history()
        return history[: next((index for index, entry in enumerate(history) if entry.turn_id in ends), len(history))]

    def _retract(self, turn_id: str, given: TurnInput) -> bytes:
        """Sets the client's thread to what it is before this turn's response, which retracts an earlier attempt."""
        ended = self._end_text()
        self._has_text = False
        self._announced.clear()
        self._thread.begin_turn(turn_id, self._earlier, given)
        return ended + self._snapshot(self._thread.messages(self._earlier, (turn_id, given)))

    def _part_events(self, turn_id: str, number: int, part: TurnPart) -> Iterator[bytes]:
        if isinstance(part, CustomEvent):
            yield _event("CUSTOM", name=part.source or "custom", value=part.data)
        elif isinstance(part, TextDelta):
            yield from self._text_events(turn_id, number, part)
        elif isinstance(part, ToolCall):
            yield self._end_text() + self._call_events(self._thread.add_call(turn_id, number, part))
        elif (result := self._thread.add_result(f"{turn_id}:{number}", part)) is not None:
            yield self._end_text() + self._result_event(result)

    def _text_events(self, turn_id: str, number: int, part: TextDelta) -> Iterator[bytes]:
        if not part.text:
            return
        if part.source != self._source:
            yield self._end_text()
        if self._open_message is None:
            # Text after a tool call is another message. Only the first has the id that the history gives it.
            self._open_message = f"{turn_id}:{number}" if self._has_text else response_id(turn_id)
            self._source = part.source
            self._has_text = True
            self._client_order.append(self._open_message)
            yield _event("TEXT_MESSAGE_START", messageId=self._open_message, role="assistant", name=part.source or None)
        self._text.add(part.text)
        yield _event("TEXT_MESSAGE_CONTENT", messageId=self._open_message, delta=part.text)

    def _call_events(self, card: Card) -> bytes:
        """For a call that the client has already, they update its arguments."""
        self._announced.add(card.call_id)
        if card.message_id not in self._client_order:
            self._client_order.append(card.message_id)
        return (
            _event("TOOL_CALL_START", toolCallId=card.call_id, toolCallName=card.name, parentMessageId=card.message_id)
            + _event("TOOL_CALL_ARGS", toolCallId=card.call_id, delta=card.arguments)
            + _event("TOOL_CALL_END", toolCallId=card.call_id)
        )

    def _result_event(self, result: Message) -> bytes:
        self._client_order.append(result["id"])
        ids = {"messageId": result["id"], "toolCallId": result["toolCallId"]}
        return _event("TOOL_CALL_RESULT", **ids, content=result["content"])

    async def _reconcile(self, turn_id: str, given: TurnInput, response: TurnResponse | None) -> bytes:
        """Parts die with their worker, and a cancelled turn is rolled back. Only the response is certain."""
        if response is None:
            self._thread.begin_turn(turn_id, self._earlier, given)
            return self._end_text() + self._snapshot(self._thread.messages(await self._chat.history()))
        # A call that asks again, or whose request others have yet to answer, has no result.
        answers = [] if response.requests else self._thread.add_answers(turn_id, self._earlier, given)
        results = b"".join(map(self._result_event, answers))
        if self._text.is_empty:
            return results + b"".join(self._text_events(turn_id, 0, TextDelta(response.text))) + self._end_text()
        if self._text.matches(response.text):
            return self._end_text() + results
        return self._end_text() + results + self._snapshot(self._thread.messages(await self._chat.history()))

    def _end_text(self) -> bytes:
        message_id = self._open_message
        self._open_message = None
        self._text = TextDigest()
        return b"" if message_id is None else _event("TEXT_MESSAGE_END", messageId=message_id)

    def _snapshot(self, messages: list[Message]) -> bytes:
        """Clients append the messages that are new to them. If that gave another order, they start from nothing."""
        order = [message["id"] for message in messages]
        ids = set(order)
        retained = [one for one in self._client_order if one in ids]
        self._client_order = order
        cleared = b"" if retained == order[: len(retained)] else _event("MESSAGES_SNAPSHOT", messages=[])
        return cleared + _event("MESSAGES_SNAPSHOT", messages=messages)


def _event(kind: str, **members: Any) -> bytes:
    """Optional members must be omitted, not null."""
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
