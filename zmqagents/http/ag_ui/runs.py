"""What a run asks for, and the turn that does it.

Clients send the whole thread with each run, but the agent gets only its last message, or the answers.

A message's id is the id of its first turn. Regenerating or editing it adds a *version*: a turn whose id has a suffix,
which pages don't see. The newest version decides what the same message does again: it joins a turn that runs or has
succeeded, and retries one that has failed or was cancelled.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Literal, NamedTuple, cast
from urllib.parse import unquote

import msgspec
from msgspec import Struct

from zmqagents.conversations import Conversation, File, HistoryEntry, InputRequest, TurnInput
from zmqagents.conversations.messages import FRONTEND_CALL, FRONTEND_TOOLS
from zmqagents.conversations.turn import digest_of
from zmqagents.errors import JobConflictError, JobNotFoundError, UnsupportedError
from zmqagents.http.access import check_id
from zmqagents.http.bodies import invalid_field
from zmqagents.http.jobs import UNFINISHED, state_of
from zmqagents.http.problems import ProblemError
from zmqagents.http.turns import ConversationService, MaskedConversation, history_since, input_of, open_requests
from zmqagents.runtime.api.jobs import Job, JobStatus

MAX_LINKED_TURNS = 8  # each costs a query of the history

_VERSION = re.compile(r"~v[0-9a-f]{12}$")
_RETRIABLE = ("failed", "cancelled")
_DECISION_NAMES = {"approved": "approved", "reason": "reason", "editedArgs": "arguments", "arguments": "arguments"}
_FILE_URL = re.compile(r"/ag-ui/([^/]+)/threads/([^/]+)/files/([^/]+)/([0-9]{1,9})$")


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


class ThreadMessage(Struct, rename="camel"):
    """A message as the client has it."""

    id: str
    role: str
    content: Any = None
    tool_call_id: Any = None
    error: Any = None
    tool_calls: Any = None


class ResumeEntry(Struct, rename="camel"):
    """The answer to one interrupt."""

    interrupt_id: str
    status: Literal["resolved", "cancelled"]
    payload: Any = None


class RunInput(Struct, rename="camel"):
    """The protocol's RunAgentInput."""

    thread_id: str
    run_id: str
    messages: list[ThreadMessage]
    resume: list[ResumeEntry] | None = None
    tools: Any = None
    context: Any = None
    state: Any = None
    forwarded_props: Any = None

    def turn_context(self) -> dict[str, Any]:
        """Return what tools get as ``current_turn().context``."""
        given = {"context": self.context, "state": self.state, "forwardedProps": self.forwarded_props}
        return {name: value for name, value in {**given, FRONTEND_TOOLS: self.tools}.items() if value}

    def replacement(self) -> tuple[str, bool]:
        """Return the message that ``forwardedProps`` names in ``replaces``, or "", and its ``force``."""
        props = self.forwarded_props if isinstance(self.forwarded_props, dict) else {}
        named = props.get("replaces")
        if named is None:
            return "", False
        if not isinstance(named, str):
            raise invalid_field("forwardedProps.replaces", "write the id of the user's last message")
        return message_id_of(check_id("forwardedProps.replaces", named)), props.get("force") is True


def message_id_of(turn_id: str) -> str:
    """Return the id of the message that this turn is a version of."""
    return _VERSION.sub("", turn_id)


def is_frontend_call(request: InputRequest) -> bool:
    """Return whether the page itself answers this request, with the result of one of its tools."""
    return request.kind == "question" and request.text == FRONTEND_CALL


async def files_of(chat: Conversation, turn_id: str) -> Sequence[File]:
    """Return the attachments of a turn's message."""
    try:
        entries = await history_since(chat, turn_id)
        return entries[0].files if entries else (await input_of(await chat.turn(turn_id).job())).files
    except JobNotFoundError:
        return ()


def stored_file(files: Sequence[File], number: int) -> File:
    """Return the file with this number. Raises ProblemError unless it has its content."""
    if number >= len(files) or files[number].content is None:
        raise ProblemError("not-found", "there is no such file; the history may have dropped it")
    return files[number]


class _Attempt(NamedTuple):
    """A version of a message that is not in the history: it is unfinished, has failed or was cancelled."""

    job: Job
    is_over: bool
    replaces: str
    force: bool


class RunStarter:
    """Finds or submits the turn of one run. The unfinished ``jobs`` were listed before ``history`` was read."""

    def __init__(
        self,
        service: ConversationService,
        chat: MaskedConversation,
        run: RunInput,
        jobs: list[Job],
        history: list[HistoryEntry],
    ) -> None:
        self._service = service
        self._chat = chat
        self._run = run
        self._history = history
        self._finished = {entry.turn_id for entry in history}
        self._jobs = [job for job in jobs if job.id not in self._finished]
        self._has_recalled = False
        self._requests = open_requests(history)

    async def _recall_attempts(self, turn_id: str) -> None:
        """Add the turns that a run may retry, unless this id is new. Listing them reads all of the retained jobs."""
        if self._has_recalled or not await self._was_used(turn_id):
            return
        self._has_recalled = True
        listed = await self._service.jobs_of(self._chat, (*UNFINISHED, *_RETRIABLE))
        # A turn that has succeeded since the history was read is only in the first listing.
        by_id = {job.id: job for job in [*self._jobs, *listed] if job.id not in self._finished}
        self._jobs = sorted(by_id.values(), key=lambda job: cast("JobStatus", job.listed_status).submitted)

    async def _was_used(self, turn_id: str) -> bool:
        return self._recorded(turn_id) is not None or await state_of(self._chat.turn(turn_id)) is not None

    @property
    def unfinished(self) -> list[Job]:
        """The turns that were queued or running before this run."""
        return [job for job in self._jobs if not _is_over(job)]

    async def start(self, results: dict[str, Any]) -> Job | None:
        """Find or submit the run's turn.

        Returns None if it has succeeded already, or if the client only wants the thread.

        ``results`` are those of frontend tools, by the ids of their requests.
        """
        last = self._run.messages[-1] if self._run.messages else None
        if self._run.resume or (results and last is not None and last.role != "user"):
            return await self._answer(self._run.resume or [], results)
        return await self._send(last) if last is not None and last.role == "user" else None

    # -- answers -----------------------------------------------------------------------------------------------

    async def _answer(self, resume: list[ResumeEntry], results: dict[str, Any]) -> Job | None:
        if resume and all(entry.status == "cancelled" for entry in resume):
            # A repeated cancellation must not dismiss the requests of a later turn.
            if {request.id for request in self._requests} == {entry.interrupt_id for entry in resume}:
                await self._chat.dismiss()
            return None
        resumed = {entry.interrupt_id: _answer_in(entry, self._requests) for entry in resume}
        # A resumption has no id of its own, and sending it twice must not make two turns.
        entries = [[entry.interrupt_id, entry.status, json.dumps(entry.payload)] for entry in resume]
        turn_id = digest_of(
            sorted(entries or [[request_id, "resolved", json.dumps(value)] for request_id, value in results.items()])
        )
        await self._recall_attempts(turn_id)
        # A later answer may have got further than a failed one. Only a new turn would continue that.
        while turn_id in [job.id for job in self._jobs[:-1] if _is_over(job)]:
            turn_id = digest_of(turn_id)
        if turn_id in self._finished:
            return None
        if (job := next((job for job in self._jobs if job.id == turn_id), None)) is not None:
            return await self._continue(job)
        answers = {**results, **resumed}
        shared = await self._chat.shared_state_with(self._run.state) if self._run.state else {}
        try:
            context = {"state": shared} if shared else None
            return await self._service.submit(self._chat, turn_id, TurnInput(answers=answers), context=context)
        except UnsupportedError:  # workers of release 0.3.0 take no reason, which its server dropped
            plain = {
                request.id: False
                for request in self._requests
                if request.kind == "approval" and _is_rejection(answers.get(request.id))
            }
            return await self._service.submit(self._chat, turn_id, TurnInput(answers={**answers, **plain}))

    async def _continue(self, job: Job) -> Job:
        """Retry the job if it has failed or was cancelled.

        A retry keeps the steps that had finished, so no tool runs twice.
        """
        if _is_over(job):
            await self._service.retry(self._chat, job)
        return job

    # -- messages ----------------------------------------------------------------------------------------------

    async def _send(self, message: ThreadMessage) -> Job | None:
        given = await self._input_of(message)
        message_id = message_id_of(check_id("messages[-1].id", message.id))
        named, force = self._run.replacement()
        is_new_version = named == message_id
        attempt = await self._attempt_at(message_id)
        if attempt is not None and await input_of(attempt.job) == given:
            lacked_force = attempt.is_over and force and not attempt.force
            if not lacked_force:
                return await self._continue(attempt.job)
            is_new_version = True
        recorded = self._recorded(message_id)
        if not is_new_version and (attempt is not None or recorded is not None):
            if attempt is None and recorded is not None and (recorded.truncated or recorded.text == given.text):
                return None
            raise JobConflictError(message_id)
        turn_id = message_id
        if is_new_version:  # the run's id tells a second click on Regenerate from a request that was sent twice
            turn_id = check_id("messages[-1].id", f"{message_id}~v{digest_of(self._run.run_id)[:12]}")
            if turn_id in self._finished:
                return None
        if named:
            options = {"replaces": await self._turn_to_replace(named), "force": force}
            return await self._service.submit(self._chat, turn_id, given, context=self._run.turn_context(), **options)
        # The protocol lets a page go on without the results of its tools.
        if self._requests and all(map(is_frontend_call, self._requests)) and not self.unfinished:
            await self._chat.dismiss(keep=True)
        context = self._run.turn_context()
        if self.unfinished and isinstance(context.get("state"), dict):  # unedited values would undo the turns ahead
            stored = await self._chat.shared_state()
            context["state"] = dict(item for item in context["state"].items() if item not in stored.items())
        try:
            return await self._service.submit(self._chat, turn_id, given, context=context)
        except UnsupportedError:  # workers of release 0.3.0 take no context, and many pages always send one
            return await self._service.submit(self._chat, turn_id, given)

    def _recorded(self, message_id: str) -> HistoryEntry | None:
        """Return the message's newest version in the history."""
        inputs = (entry for entry in reversed(self._history) if entry.role == "user")
        return next((entry for entry in inputs if message_id_of(entry.turn_id) == message_id), None)

    async def _attempt_at(self, message_id: str) -> _Attempt | None:
        """Return the message's newest version, unless that is in the history."""
        await self._recall_attempts(message_id)
        job = next((job for job in reversed(self._jobs) if message_id_of(job.id) == message_id), None)
        if job is None:
            return None
        message = await job.message()
        attempt = _Attempt(job, _is_over(job), getattr(message, "replaces", ""), getattr(message, "force", False))
        recorded = self._recorded(message_id)
        is_superseded = attempt.is_over and recorded is not None and attempt.replaces != recorded.turn_id
        return None if is_superseded else attempt

    async def _turn_to_replace(self, message_id: str) -> str:
        if (attempt := await self._attempt_at(message_id)) is not None:
            # One that has failed has rolled nothing back, so what it was to replace is still the last turn.
            return (attempt.replaces if attempt.is_over else "") or attempt.job.id
        recorded = self._recorded(message_id)
        return message_id if recorded is None else recorded.turn_id

    async def _input_of(self, message: ThreadMessage) -> TurnInput:
        try:
            content = msgspec.convert(message.content, str | list[ContentPart])
            if isinstance(content, str):
                return TurnInput(content)
            files = [_file_in(part.source) for part in content if part.source is not None]
        except (ValueError, msgspec.ValidationError) as error:
            raise invalid_field("messages[-1].content", str(error)) from None
        text = "\n".join(part.text for part in content if part.text)
        return TurnInput(text, await self._with_contents(files))

    async def _with_contents(self, files: list[File]) -> tuple[File, ...]:
        """Replace links to this thread's files with their contents.

        A snapshot may have given the page such links, which no model provider could fetch.
        """
        stored: dict[str, Sequence[File]] = {}
        result = []
        for file in files:
            match = _FILE_URL.search(file.url or "")
            if match is None or (unquote(match[1]), unquote(match[2])) != (self._chat.name, self._run.thread_id):
                result.append(file)
                continue
            turn_id = check_id("messages[-1].content", unquote(match[3]))
            if turn_id not in stored:
                if len(stored) == MAX_LINKED_TURNS:
                    raise invalid_field("messages[-1].content", f"it links to over {MAX_LINKED_TURNS} earlier messages")
                stored[turn_id] = await files_of(self._chat, turn_id)
            result.append(replace(file, content=stored_file(stored[turn_id], int(match[4])).content, url=None))
        if sum(len(file.content or b"") for file in result) > self._service.settings.max_body_bytes:
            raise ProblemError("too-large", "the message with its linked files is over the size limit")
        return tuple(result)


def _is_over(job: Job) -> bool:
    return job.listed_status is not None and job.listed_status.state in _RETRIABLE


def _file_in(source: PartSource) -> File:
    if source.type == "url":
        return File(source.mime_type, url=source.value)
    return File(source.mime_type, base64.b64decode(source.value, validate=True))


def _is_rejection(answer: Any) -> bool:
    return isinstance(answer, dict) and answer["approved"] is False


def _answer_in(entry: ResumeEntry, requests: tuple[InputRequest, ...]) -> Any:
    """Return the answer to an interrupt.

    Many clients answer an approval with ``{"approved": true}``. An unknown member may approve something else.
    """
    is_approval = any(request.id == entry.interrupt_id and request.kind == "approval" for request in requests)
    if entry.status == "cancelled":
        return False if is_approval else None
    if not is_approval or not isinstance(entry.payload, dict):
        return entry.payload
    approved = entry.payload.get("approved")
    if approved is not True:
        reason = entry.payload.get("reason")
        return {"approved": approved, "reason": reason} if reason and isinstance(reason, str) else approved
    if unknown := sorted(entry.payload.keys() - _DECISION_NAMES.keys()):
        raise invalid_field(f"resume.payload.{unknown[0]}", "an approval takes `approved`, `reason` and `editedArgs`")
    return True if len(entry.payload) == 1 else {_DECISION_NAMES[name]: value for name, value in entry.payload.items()}
