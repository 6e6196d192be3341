"""AG-UI: a thread is a conversation, a run is a turn, and open requests are interrupts.

Clients send the whole thread with each run. Only its last message is read; everything else comes from the store.
"""

from __future__ import annotations

import base64
import json
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from typing import Any, Literal

import msgspec
from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmqagents.conversations import (
    Conversation,
    File,
    HistoryEntry,
    InputRequest,
    TextDelta,
    ToolCall,
    TurnInput,
    TurnResponse,
)
from zmqagents.conversations.messages import CustomEvent, TurnPart
from zmqagents.conversations.turn import digest_of
from zmqagents.errors import JobConflictError
from zmqagents.http.access import check_id
from zmqagents.http.bodies import encode_json, invalid_field, read_struct
from zmqagents.http.jobs import document_of, event_stream, follow
from zmqagents.http.problems import problem_of
from zmqagents.http.routing import route
from zmqagents.http.turns import (
    ConversationService,
    TextDigest,
    input_of,
    open_requests,
    part_of,
    prompt_of,
    response_of,
)
from zmqagents.runtime.durable.jobs.handle import Job, JobPart

Message = dict[str, Any]


class PartSource(Struct, rename="camel"):
    """A file's content in Base64, or its URL."""

    type: Literal["data", "url"]
    value: str
    mime_type: str = "application/octet-stream"


class ContentPart(Struct):
    """A text or a file in a user's message."""

    type: Literal["text", "image", "audio", "video", "document"]
    text: str = ""
    source: PartSource | None = None


class ThreadMessage(Struct):
    """A message as the client has it."""

    id: str
    role: str
    content: Any = None


class ResumeEntry(Struct, rename="camel"):
    """The answer to one interrupt."""

    interrupt_id: str
    status: Literal["resolved", "cancelled"]
    payload: Any = None


class RunInput(Struct, rename="camel"):
    """The protocol's RunAgentInput. A client's tools, context and state are ignored."""

    thread_id: str
    run_id: str
    messages: list[ThreadMessage]
    resume: list[ResumeEntry] | None = None


class AgUiRoutes:
    """Serves the listed conversations by AG-UI."""

    def __init__(self, service: ConversationService) -> None:
        self._service = service

    def routes(self) -> list[Route]:
        """The protocol has one."""
        return [route("/ag-ui/{name}", POST=self._run)]

    async def _run(self, request: Request) -> Response:
        self._service.name_of(request)
        run = await read_struct(request, RunInput)
        chat = self._service.open(request, run.thread_id, "threadId")
        unfinished = await self._service.jobs_of(chat)  # first, so that a turn which ends now is not missed
        history = await chat.history()
        job = await self._submit(chat, run, history)
        finished = {entry.turn_id for entry in history}
        jobs = [one for one in unfinished if one.id not in finished]
        if job is not None and job.id not in [one.id for one in jobs]:
            jobs.append(job)
        return event_stream(RunStream(run, chat).events(jobs, None if job is None else job.id))

    async def _submit(self, chat: Conversation, run: RunInput, history: list[HistoryEntry]) -> Job | None:
        """The run's turn; None if it has finished already, or if the client only wants the thread."""
        if run.resume:
            if all(entry.status == "cancelled" for entry in run.resume):
                # A repeated cancellation must not dismiss the requests of a later turn.
                if {one.id for one in open_requests(history)} == {entry.interrupt_id for entry in run.resume}:
                    await chat.dismiss()
                return None
            given = TurnInput(answers={one.interrupt_id: _answer(one, open_requests(history)) for one in run.resume})
            # A resumption has no id of its own, and sending it twice must not make two turns.
            turn_id = digest_of(sorted([one.interrupt_id, one.status, json.dumps(one.payload)] for one in run.resume))
        elif run.messages and run.messages[-1].role == "user":
            given = _input(run.messages[-1])
            turn_id = check_id("messages[-1].id", run.messages[-1].id)
        else:
            return None
        known = next((entry for entry in history if entry.turn_id == turn_id), None)
        if known is None:
            return await self._service.submit(chat, turn_id, given)
        if known.text != given.text:
            raise JobConflictError(turn_id)
        return None


class RunStream:
    """The events of one run. It also follows the unfinished turns before the run's own, as after a reload."""

    def __init__(self, run: RunInput, chat: Conversation) -> None:
        self._ids = {"threadId": run.thread_id, "runId": run.run_id}
        self._chat = chat
        self._client_order = [message.id for message in run.messages]
        self._open_message: str | None = None
        self._has_text = False
        self._text = TextDigest()
        """Of the open message."""

    async def events(self, jobs: list[Job], last_id: str | None) -> AsyncGenerator[bytes, None]:
        """From RUN_STARTED to RUN_FINISHED or RUN_ERROR. The turns after ``last_id`` belong to other runs."""
        yield _event("RUN_STARTED", **self._ids)
        try:
            document = None
            for job in jobs:
                async with aclosing(self._turn_events(job)) as events:
                    async for event in events:
                        yield event
                document = await document_of(job, response_of)
                yield await self._reconcile(job.id, document.outcome()[0])
                if job.id == last_id:
                    break
            if document is None:  # no turn was running, so the client gets the thread and its open requests
                yield self._snapshot(_messages(await self._chat.history()))
            elif document.state == "cancelled":
                yield _event("RUN_FINISHED", **self._ids, outcome={"type": "cancelled"})
                return
            elif document.error is not msgspec.UNSET:
                yield _event("RUN_ERROR", message=document.error["detail"], code=document.error["code"])
                return
            response = TurnResponse() if document is None else document.response
            requests = await self._chat.pending() if document is None else response.requests
            outcome = {"type": "interrupt", "interrupts": list(map(_interrupt, requests))} if requests else None
            yield _event("RUN_FINISHED", **self._ids, result=response.output, outcome=outcome)
        except Exception as error:  # noqa: BLE001 - the protocol's way to report it
            problem = problem_of(error)
            yield _event("RUN_ERROR", message=problem.detail, code=problem.code)

    async def _turn_events(self, job: Job) -> AsyncGenerator[bytes, None]:
        given = await input_of(job)
        yield await self._restart(job.id, given)
        async with aclosing(follow(job)) as items:
            async for item in items:
                if not isinstance(item, JobPart):
                    continue
                if item.restarted:
                    yield await self._restart(job.id, given)
                if (part := part_of(item.message)) is not None:
                    yield b"".join(self._part_events(job.id, item.number, part))

    async def _restart(self, turn_id: str, given: TurnInput) -> bytes:
        """Sets the client's thread to what it is before this turn's response, which retracts an earlier attempt."""
        history = await self._chat.history()
        ids = [entry.turn_id for entry in history]
        earlier = history[: ids.index(turn_id)] if turn_id in ids else history
        ended = self._end_text()
        self._has_text = False
        return ended + self._snapshot([*_messages(earlier), *_user_message(turn_id, given)])

    def _part_events(self, turn_id: str, number: int, part: TurnPart) -> Iterator[bytes]:
        if isinstance(part, CustomEvent):
            yield _event("CUSTOM", name=part.source or "custom", value=part.data)
            return
        if isinstance(part, TextDelta):
            if part.text and self._open_message is None:
                # Text after a tool call is another message. Only the first has the id that the history gives it.
                self._open_message = f"{turn_id}:{number}" if self._has_text else _response_id(turn_id)
                self._has_text = True
                yield _event("TEXT_MESSAGE_START", messageId=self._open_message, role="assistant")
            if part.text:
                self._text.add(part.text)
                yield _event("TEXT_MESSAGE_CONTENT", messageId=self._open_message, delta=part.text)
            return
        yield self._end_text()
        if isinstance(part, ToolCall):
            yield _event("TOOL_CALL_START", toolCallId=part.id, toolCallName=part.name)
            yield _event("TOOL_CALL_ARGS", toolCallId=part.id, delta=_as_text(part.arguments or {}))
            yield _event("TOOL_CALL_END", toolCallId=part.id)
        else:
            ids = {"messageId": f"{turn_id}:{number}", "toolCallId": part.id}
            yield _event("TOOL_CALL_RESULT", **ids, content=_as_text(part.result))

    async def _reconcile(self, turn_id: str, response: TurnResponse | None) -> bytes:
        """Parts die with their worker, and a failed turn is rolled back. Only the response is certain."""
        if response is not None and self._text.is_empty:
            return b"".join(self._part_events(turn_id, 0, TextDelta(response.text))) + self._end_text()
        if response is not None and self._text.matches(response.text):
            return self._end_text()
        return self._end_text() + self._snapshot(_messages(await self._chat.history()))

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


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else encode_json(value).decode()


def _response_id(turn_id: str) -> str:
    return f"{turn_id}:response"


def _messages(history: list[HistoryEntry]) -> list[Message]:
    messages: list[Message] = []
    for entry in history:
        if entry.role == "user":
            messages += _user_message(entry.turn_id, entry)
        elif entry.text:
            messages.append({"id": _response_id(entry.turn_id), "role": "assistant", "content": entry.text})
    return messages


def _user_message(turn_id: str, given: TurnInput | HistoryEntry) -> list[Message]:
    """Answers to interrupts are not messages."""
    if given.answers is not None:
        return []
    texts = [{"type": "text", "text": given.text}] if given.text else []
    content = [*texts, *map(_file_part, given.files)] if given.files else given.text
    return [{"id": turn_id, "role": "user", "content": content}]


def _file_part(file: File) -> dict[str, Any]:
    kind = file.media_type.partition("/")[0]
    source = PartSource("url", file.url or "", file.media_type)
    if file.content is not None:
        source = PartSource("data", base64.b64encode(file.content).decode(), file.media_type)
    return {"type": kind if kind in ("image", "audio", "video") else "document", "source": source}


def _input(message: ThreadMessage) -> TurnInput:
    try:
        content = msgspec.convert(message.content, str | list[ContentPart])
        if isinstance(content, str):
            return TurnInput(content)
        files = tuple(
            File(source.mime_type, url=source.value)
            if source.type == "url"
            else File(source.mime_type, base64.b64decode(source.value, validate=True))
            for part in content
            if (source := part.source) is not None
        )
    except (ValueError, msgspec.ValidationError) as error:
        raise invalid_field("messages[-1].content", str(error)) from None
    return TurnInput("\n".join(part.text for part in content if part.text), files)


def _interrupt(request: InputRequest) -> dict[str, Any]:
    interrupt: dict[str, Any] = {"id": request.id, "reason": request.kind, "message": prompt_of(request)}
    if request.kind == "approval":
        interrupt["responseSchema"] = {"type": "boolean"}
    if request.tool is not None or request.arguments is not None:
        interrupt["metadata"] = {"tool": request.tool, "arguments": request.arguments}
    return interrupt


def _answer(entry: ResumeEntry, requests: tuple[InputRequest, ...]) -> Any:
    """Many clients answer an approval with ``{"approved": true}``. One that adds edits approves something else."""
    is_approval = any(one.id == entry.interrupt_id and one.kind == "approval" for one in requests)
    if entry.status == "cancelled":
        return False if is_approval else None
    if not is_approval or not isinstance(entry.payload, dict):
        return entry.payload
    approved = entry.payload.get("approved")
    if approved is True and (others := sorted(entry.payload.keys() - {"approved"})):
        raise invalid_field(f"resume.payload.{others[0]}", "an approval can't be edited: send true or false")
    return approved
