"""What a chat request asks for, and the turn that does it. Clients may send the whole chat, but one message is read."""

from __future__ import annotations

import base64
import json
import secrets
from itertools import dropwhile
from typing import Any, Literal
from urllib.parse import unquote_to_bytes

from msgspec import UNSET, Struct, field

from zmqagents.conversations import File, TurnInput
from zmqagents.conversations.turn import digest_of
from zmqagents.errors import ReplaceRefusedError
from zmqagents.http.access import check_id
from zmqagents.http.ai_sdk.answer import STAND_IN_PREFIX
from zmqagents.http.ai_sdk.exchanges import ANSWER_SUFFIX, Exchange, RecentExchanges
from zmqagents.http.bodies import invalid_field
from zmqagents.http.pending import PendingTurn, is_own, make_way
from zmqagents.http.problems import ProblemError
from zmqagents.http.threads.files import FileLinks
from zmqagents.http.threads.starter import Intent, TurnStarter, message_id_of
from zmqagents.http.turns import ConversationService, MaskedConversation, check_through

_PARTS = "messages[-1].parts"


class UIApproval(Struct):
    """The approval of a tool part, with the user's decision once it is made."""

    id: str
    approved: bool | None = None
    reason: str | None = None


class UIPart(Struct, rename="camel", omit_defaults=True):
    """A part of a UIMessage. Its type decides which members it has, and it may have others."""

    type: str
    id: Any = UNSET
    text: str | None = None
    url: str = ""
    media_type: str = ""
    filename: str | None = None
    tool_call_id: str = ""
    source_id: str = ""
    state: str = ""
    input: Any = UNSET
    output: Any = UNSET
    approval: UIApproval | None = None


class UIMessage(Struct):
    """A message of the AI SDK."""

    id: str
    role: Literal["user", "assistant", "system"]
    parts: list[UIPart]
    metadata: Any = None

    @property
    def exchange_id(self) -> str:
        """The id of the user's message that this is, or that this answers. Raises ProblemError."""
        own_id = self.id if self.role == "user" else self.id.removesuffix(ANSWER_SUFFIX)
        return message_id_of(check_id("messages[-1].id", own_id))


class ChatRequest(Struct, rename="camel"):
    """The AI SDK's request. One message is read: `message`, or the one that `messageId` names, or the last.

    A page may add a `context` for tools, and `dismiss` to let a new message dismiss its user's open requests. With an
    edit or a regeneration, it names in `through` the last user's message that it had, and adds `force` to drop turns in
    which tools have finished. If it gives an edited message a new id, it names the old one in `replaces`.
    """

    id: str
    messages: list[UIMessage] = field(default_factory=list)
    only_message: UIMessage | None = field(default=None, name="message")
    trigger: Literal["submit-message", "regenerate-message"] = "submit-message"
    message_id: str | None = None
    context: dict[str, Any] | None = None
    replaces: str | None = None
    through: str | None = None
    force: bool = False
    dismiss: bool = False

    def __post_init__(self) -> None:
        if self.only_message is not None:  # as in the SDK's own recipe for a stored chat
            self.messages = [self.only_message]
        if not self.messages:
            raise ValueError("send the last message in `messages`")

    @property
    def message(self) -> UIMessage:
        """The message that is read."""
        return message_to_read(self.messages, self.message_id)

    @property
    def replaced_id(self) -> str:
        """The id of the message in ``replaces``, or an empty text. Raises ProblemError."""
        return message_id_of(check_id("replaces", self.replaces)) if self.replaces else ""

    @property
    def earliest_id(self) -> str | None:
        """The id of the earliest user's message that it refers to; None for a plain new one. Raises ProblemError."""
        if self.is_new_message:
            return self.replaced_id if self.replaces and self.through else None
        return self.message.exchange_id

    @property
    def is_regeneration(self) -> bool:
        """Whether it comes from ``regenerate``, which is also how a page retries."""
        return self.trigger == "regenerate-message"

    @property
    def is_new_message(self) -> bool:
        """Whether the page has just appended the message. Otherwise it has dropped all that followed a user's."""
        return self.message.role == "user" and self.message_id != self.message.id and not self.is_regeneration


def message_to_read(messages: list[UIMessage], message_id: str | None) -> UIMessage:
    """Return the message with this id, or else the last."""
    return next((message for message in messages if message.id == message_id), messages[-1])


def is_question(part: UIPart) -> bool:
    """Return whether a tool part stands for a question, so that its output is the user's answer."""
    return part.type == "tool-question" and part.tool_call_id.startswith(STAND_IN_PREFIX)


class ChatStarter(TurnStarter):
    """Finds or submits the turn of one chat request."""

    def __init__(self, service: ConversationService, chat: MaskedConversation, recent: RecentExchanges) -> None:
        super().__init__(service, chat, recent.pending, recent.history)
        self._recent = recent

    async def start(self, body: ChatRequest, links: FileLinks) -> Exchange:
        """Return the exchange whose answer the page gets. Raises ProblemError, or what submitting a turn does."""
        message = body.message
        exchange = self._recent.find(message.exchange_id)
        if message.role == "system":
            raise invalid_field("messages[-1].role", "the agent has its own instructions: send a user's message")
        if message.role == "assistant":
            if exchange is None:
                raise ProblemError("invalid-answer", "the chat has no such message: reload its history")
            return await self._take_answers(exchange, _answers_in(message))
        files = [_file_in(part) for part in message.parts if part.type == "file"]
        text = "\n".join(part.text for part in message.parts if part.type == "text" and part.text)
        given = TurnInput(text, await links.resolve(files, _PARTS, self._service.settings.max_body_bytes))
        if exchange is not None and (exchange.given.text, exchange.given.files) == (given.text, given.files):
            asks_for_another_answer = body.is_regeneration and not exchange.pending
            # Sending an earlier message again drops the later ones from the page, so that counts as an edit.
            if body.is_new_message or (exchange is self._recent.exchanges[-1] and not asks_for_another_answer):
                return await self._rejoin(exchange)
        return await self._take_message(body, given)

    def _own_retriable(self, exchange: Exchange) -> PendingTurn | None:
        """Return the exchange's retriable turn, unless only approvers can continue it, by deciding again."""
        turn = exchange.retriable
        return turn if turn is not None and is_own(turn, self._history) else None

    async def _rejoin(self, exchange: Exchange) -> Exchange:
        if (turn := self._own_retriable(exchange)) is not None:
            await self._continue(turn.job)
        return exchange

    async def _take_message(self, body: ChatRequest, given: TurnInput) -> Exchange:
        message_id = body.message.exchange_id
        replaces = body.replaced_id
        # `regenerate` also retries a message that has never arrived.
        if not body.is_new_message and await self._was_used(message_id):
            replaces = message_id
            attempt = await self._attempt_at(message_id)
            if attempt is not None and attempt.is_superseded(self._history):
                raise ReplaceRefusedError(message_id)  # a retry would follow the messages that the page has dropped
        through = ""
        if replaces and body.through:
            through = message_id_of(check_through("through", body.through))
        intent = Intent(replaces, through, body.force, body.dismiss)
        job = await self.send(message_id, given, body.context or {}, intent, secrets.token_hex(8))
        if job is None:
            raise ProblemError("id-reused", "this id was used for another message")
        return Exchange(job.id, given, pending=[PendingTurn(job, given)])

    async def _make_way(self, replaces: str, *, force: bool) -> None:
        dropped = dropwhile(lambda exchange: exchange.message_id != replaces, self._recent.exchanges)
        if not force and any(exchange.has_cut_off_call for exchange in dropped):
            raise ReplaceRefusedError(replaces)  # the host counts only finished tools
        if self._recent.exchanges:
            turn = self._own_retriable(self._recent.exchanges[-1])
            if turn is not None:
                await make_way(self._chat, turn, replaces, force=force)

    async def _take_answers(self, exchange: Exchange, answers: dict[str, Any]) -> Exchange:
        running = [turn for turn in exchange.pending if not turn.is_over]
        recorded = exchange.answer().answers()
        for request_id in answers.keys() & recorded.keys():
            answer = answers.pop(request_id)
            if recorded[request_id] != (answer.approved if isinstance(answer, UIApproval) else answer):
                raise ProblemError("invalid-answer", "the request has expired, or has another answer already")
        if not answers:
            return await self._rejoin(exchange)
        answers = {request_id: _as_input(answer) for request_id, answer in answers.items()}
        job = await self.answer(digest_of(json.dumps(answers, sort_keys=True)), answers)
        exchange.pending = running if job is None else [*running, PendingTurn(job, TurnInput(answers=answers))]
        return exchange


def _answers_in(message: UIMessage) -> dict[str, Any]:
    """Return the answers in a message's last step, by the ids of their requests."""
    answers: dict[str, Any] = {}
    for part in message.parts:
        if part.type == "step-start":
            answers.clear()
        elif part.state == "approval-responded" and part.approval is not None:
            answers[part.approval.id] = part.approval
        elif is_question(part) and part.state.startswith("output-"):
            if part.output is UNSET:
                raise ProblemError("invalid-answer", "answer a question with an `output`")
            answers[part.tool_call_id.removeprefix(STAND_IN_PREFIX)] = part.output
    return answers


def _as_input(answer: Any) -> Any:
    if not isinstance(answer, UIApproval):
        return answer
    return {"approved": answer.approved, "reason": answer.reason} if answer.reason else answer.approved


def _file_in(part: UIPart) -> File:
    media_type = part.media_type or "application/octet-stream"  # browsers give an unknown extension no type
    if not part.url.startswith("data:"):
        return File(media_type, url=part.url, name=part.filename)
    head, _, data = part.url.partition(",")
    try:
        content = base64.b64decode(data, validate=True) if head.endswith(";base64") else unquote_to_bytes(data)
    except ValueError as error:
        raise invalid_field(_PARTS, f"a file's data URL is invalid: {error}") from None
    return File(media_type, content, name=part.filename)
