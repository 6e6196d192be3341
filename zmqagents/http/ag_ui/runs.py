"""What a run asks for, and the turn that does it.

Clients send the whole thread with each run, but the agent gets only its last message, or the answers.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from typing import Any, Literal

import msgspec
from msgspec import Struct

from zmqagents.conversations import File, InputRequest, TurnInput
from zmqagents.conversations.messages import FRONTEND_TOOLS
from zmqagents.conversations.turn import digest_of
from zmqagents.http.access import check_id
from zmqagents.http.ag_ui.messages import as_text
from zmqagents.http.bodies import invalid_field
from zmqagents.http.pending import failed_turn, make_way_if_failed
from zmqagents.http.threads.files import FileLinks
from zmqagents.http.threads.starter import Intent, TurnStarter, message_id_of
from zmqagents.http.threads.thread import Thread, is_frontend_call
from zmqagents.http.turns import check_through
from zmqagents.runtime.api.jobs import Job

_DECISION_NAMES = {"approved": "approved", "reason": "reason", "editedArgs": "arguments", "arguments": "arguments"}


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

    def intent(self) -> Intent:
        """Return what ``forwardedProps`` asks for. Raises ProblemError."""
        props = self.forwarded_props if isinstance(self.forwarded_props, dict) else {}
        replaces = _message_named(props, "replaces", check_id)
        if not replaces:  # the other two may be the application's own
            return Intent(dismiss=props.get("dismiss") is True)
        return Intent(replaces, _message_named(props, "through", check_through), props.get("force") is True)


def _message_named(props: dict[str, Any], name: str, check: Callable[[str, str], str]) -> str:
    if (named := props.get(name)) is None:
        return ""
    if not isinstance(named, str):
        raise invalid_field(f"forwardedProps.{name}", "write the id of a user's message")
    return message_id_of(check(f"forwardedProps.{name}", named))


class RunStarter(TurnStarter):
    """Finds or submits the turn of one run."""

    _has_unrecorded_message = False
    """Whether the history lacks the page's previous message, as after that has failed."""

    async def start(self, run: RunInput, links: FileLinks) -> Job | None:
        """Return the run's turn; None if it has succeeded already, or if the client only wants the thread."""
        results = self._frontend_results(run.messages) if self._requests else {}
        last = run.messages[-1] if run.messages else None
        # The page answers interrupts, or has run its own tools and sent no new message after their results.
        if run.resume or (results and last is not None and last.role != "user"):
            return await self._resume(run.resume or [], results, run.state)
        if last is None:  # a new or reloaded page reads the thread
            return None
        if last.role != "user":  # the page runs again with what it shows
            return await self._retry_of(last)
        given = await self._input_of(last, links)
        message_id = message_id_of(check_id("messages[-1].id", last.id))
        previous = next((message for message in reversed(run.messages[:-1]) if message.role == "user"), None)
        self._has_unrecorded_message = previous is not None and self._recorded(previous.id) is None
        return await self.send(message_id, given, run.turn_context(), run.intent(), run.run_id)

    async def _retry_of(self, last: ThreadMessage) -> Job | None:
        """Retry the failed message whose finished tool ends the page. Any other such run only reads the thread."""
        failure = (await self._chat.history_and_failure(0)).failure
        if not failure or failure[0].answers is not None or not last.id.startswith(f"{failure[0].turn_id}:"):
            return None
        turn = await failed_turn(self._chat, self._history)
        return None if turn is None or turn.job.id != failure[0].turn_id else await self._continue(turn.job)

    async def _make_way(self, replaces: str, *, force: bool) -> None:
        await make_way_if_failed(self._chat, replaces, force=force, is_likely=self._has_unrecorded_message)

    def _frontend_results(self, sent: list[ThreadMessage]) -> dict[str, Any]:
        """Return what the page has sent for the open calls of its own tools, by the ids of their requests."""
        results = {
            str(message.tool_call_id): as_text(message.error or message.content)
            for message in sent
            if message.role == "tool"
        }
        return {
            request.id: results[card.call_id]
            for request, card in Thread(self._history).requests
            if card is not None and is_frontend_call(request) and card.call_id in results
        }

    async def _resume(self, resume: list[ResumeEntry], results: dict[str, Any], state: Any) -> Job | None:
        if resume and all(entry.status == "cancelled" for entry in resume):  # the user has dismissed them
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
        return await self.answer(turn_id, {**results, **resumed}, state)

    async def _input_of(self, message: ThreadMessage, links: FileLinks) -> TurnInput:
        try:
            content = msgspec.convert(message.content, str | list[ContentPart])
            if isinstance(content, str):
                return TurnInput(content)
            files = [_file_in(part.source) for part in content if part.source is not None]
        except (ValueError, msgspec.ValidationError) as error:
            raise invalid_field("messages[-1].content", str(error)) from None
        text = "\n".join(part.text for part in content if part.text)
        return TurnInput(
            text, await links.resolve(files, "messages[-1].content", self._service.settings.max_body_bytes)
        )


def _file_in(source: PartSource) -> File:
    if source.type == "url":
        return File(source.mime_type, url=source.value)
    return File(source.mime_type, base64.b64decode(source.value, validate=True))


def _answer_in(entry: ResumeEntry, requests: tuple[InputRequest, ...]) -> Any:
    """Return the answer to an interrupt.

    Many clients answer an approval with ``{"approved": true}``. An unknown member may approve something else.
    """
    is_approval = any(request.id == entry.interrupt_id and request.kind == "approval" for request in requests)
    if entry.status == "cancelled":  # beside others that are answered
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
