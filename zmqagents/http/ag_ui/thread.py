"""The messages that a page should show, built from the history and from the parts of a running turn.

Both get their ids by counting within the turn, so a message has the same id in the stream and in later snapshots.
"""

from __future__ import annotations

import base64
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from zmqagents.conversations import File, HistoryEntry, InputRequest, ToolCall, ToolResult, TurnInput, TurnMessage
from zmqagents.http.ag_ui.runs import PartSource, ThreadMessage, is_frontend_call, message_id_of
from zmqagents.http.bodies import encode_json

Message = dict[str, Any]

REJECTED = "The call was rejected."


@dataclass(eq=False)
class Card:
    """A tool call on the page, with its result if it has one."""

    message_id: str
    call_id: str
    name: str
    arguments: str = "{}"
    own_id: str | None = None
    """The agent's id for the call; None while only a request has described it."""
    result: Message | None = None

    def messages(self) -> list[Message]:
        """As a snapshot has it."""
        call = {"id": self.call_id, "function": {"name": self.name, "arguments": self.arguments}, "type": "function"}
        return [{"id": self.message_id, "role": "assistant", "toolCalls": [call]}, *filter(None, [self.result])]


class FileLinks(NamedTuple):
    """How a snapshot presents attachments."""

    url_of: Callable[[str, int], str]
    """Returns the link to a turn's attachment, by its number."""
    max_inline_bytes: int
    """How much a snapshot contains of the newest files, and again of the newest calls and reasoning."""


class _UserMessage(NamedTuple):
    turn_id: str
    given: TurnInput | HistoryEntry


class Thread:
    """The turns of a history that still count. The turn after them can be added part by part."""

    def __init__(self, history: Sequence[HistoryEntry]) -> None:
        self.requests: list[tuple[InputRequest, Card | None]] = []
        """Those of the last finished turn, with their calls."""
        self._items: list[_UserMessage | Message | Card] = []
        self._call_ids: set[str] = set()
        self._waiting: list[Card] = []
        """The calls of the present exchange that have no result."""
        self._answered: dict[Card, Any] = {}
        """Those whose result is the person's answer, unless the agent reports another."""
        self._turn_id = ""
        self._counts: Counter[str] = Counter()
        entries = [entry for entry in history if not entry.cancelled]
        for given, response in zip(entries[::2], entries[1::2], strict=True):
            self.begin_turn(given.turn_id, given)
            for message in response.messages:
                self._add_recorded(message)
            self.end_turn(response.requests)

    def _add_recorded(self, message: TurnMessage) -> None:
        if message.kind != "tool":
            self.add_text(message.kind, message.source)["content"] = message.text
            return
        result = ToolResult(message.id, message.name, message.result)
        may_end_earlier_call = message.has_result and message.arguments is None
        if not (may_end_earlier_call and self.add_result(result)):
            card = self.add_call(ToolCall(message.id, message.name, message.arguments))
            if message.has_result:
                self._close(card, message.result)

    # -- one turn ----------------------------------------------------------------------------------------------

    def begin_turn(self, turn_id: str, given: TurnInput | HistoryEntry) -> None:
        """Add its message. Answers to interrupts are not messages."""
        self._turn_id = turn_id
        self._counts.clear()
        if given.answers is None:
            self._items.append(_UserMessage(turn_id, given))
            self._waiting = []
            return
        for request, card in self.requests:
            if card is None or request.id not in given.answers:
                continue
            answer = given.answers[request.id]
            if is_frontend_call(request):
                self._close(card, answer)
            elif request.kind == "question":
                self._answered[card] = answer
            elif (answer.get("approved") if isinstance(answer, dict) else answer) is False:
                self._answered[card] = REJECTED

    def add_text(self, kind: str, source: str) -> Message:
        """Add and return an empty message of the kind ``text`` or ``reasoning``."""
        message = {"id": self._next_id("response" if kind == "text" else kind), "role": "reasoning", "content": ""}
        if kind == "text":
            message.update({"name": source} if source else {}, role="assistant")
        self._items.append(message)
        return message

    def add_call(self, call: ToolCall) -> Card:
        """Return its card. Frameworks announce a call that has waited again, or for the first time."""
        arguments = None if call.arguments is None else as_text(call.arguments)
        asked = (card for _, card in self.requests if card in self._waiting and card is not None)
        resumed = [card for card in asked if card.own_id in (None, call.id) and self._answered.get(card) != REJECTED]
        card = _best_match(resumed, call.id, call.name, arguments) or self._new_card(call.id, call.name)
        card.own_id = call.id
        card.arguments = arguments or card.arguments
        return card

    def add_result(self, result: ToolResult) -> Message | None:
        """Return its message; None if the thread lacks its call."""
        card = _best_match(self._waiting, result.id, result.name, None)
        return None if card is None else self._close(card, result.result)

    def end_turn(self, requests: Sequence[InputRequest]) -> list[Message]:
        """Give each request its call. Returns the results of the calls for which the answer is all there is."""
        answered = [(card, self._answered[card]) for card in self._waiting if card in self._answered]
        # A tool that has got the answer to a question may be the one that asks again.
        results = [self._close(card, answer) for card, answer in answered if answer is REJECTED or not requests]
        free = sorted(self._waiting, key=lambda card: card in self._answered)
        self.requests = []
        for request in requests:
            arguments = None if request.arguments is None else as_text(request.arguments)
            card = _best_match(free, request.id, request.tool, arguments)
            if card is not None:
                free.remove(card)
            elif request.tool is not None:
                card = self._new_card(request.id, request.tool)
            # The page runs its own tool with these arguments, which the history may have abridged.
            if card is not None and (card.own_id is None or is_frontend_call(request)):
                card.arguments = arguments or "{}"
            self.requests.append((request, card))
        if not requests:  # a call that was cut off would seem to run forever
            self._waiting = []
        return results

    def _next_id(self, kind: str) -> str:
        self._counts[kind] += 1
        return f"{self._turn_id}:{kind}" + ("" if self._counts[kind] == 1 else f":{self._counts[kind]}")

    def _new_card(self, call_id: str, name: str) -> Card:
        message_id = self._next_id("call")
        # Some providers reuse ids in each turn, and the client would take the call for the earlier one.
        card = Card(
            message_id, f"{call_id}~{message_id}" if not call_id or call_id in self._call_ids else call_id, name
        )
        self._call_ids.add(card.call_id)
        self._waiting.append(card)
        self._items.append(card)
        return card

    def _close(self, card: Card, content: Any) -> Message:
        self._waiting.remove(card)
        ids = {"id": f"{card.message_id}:result", "toolCallId": card.call_id}
        card.result = {**ids, "role": "tool", "content": as_text(content)}
        return card.result

    # -- the page ----------------------------------------------------------------------------------------------

    def frontend_results(self, sent: Iterable[ThreadMessage]) -> dict[str, Any]:
        """Return what the page has sent for the open calls of its own tools, by the ids of their requests."""
        results = {str(one.tool_call_id): as_text(one.error or one.content) for one in sent if one.role == "tool"}
        calls = ((request, card) for request, card in self.requests if card is not None and is_frontend_call(request))
        return {request.id: results[card.call_id] for request, card in calls if card.call_id in results}

    def messages(self, links: FileLinks) -> list[Message]:
        """Return a snapshot. The page sends it back, so the oldest calls and reasoning are left out of a large one."""
        newest_first: list[Message] = []
        left_bytes = left_detail_bytes = links.max_inline_bytes
        for item in reversed(self._items):
            if isinstance(item, _UserMessage):
                message, left_bytes = _user_message(item, links, left_bytes)
                newest_first.append(message)
            elif isinstance(item, Card) and item.result is None:
                newest_first += item.messages() if item in self._waiting else []
            elif not isinstance(item, Card) and item["role"] == "assistant":
                newest_first.append(item)
            elif left_detail_bytes > 0:
                details = item.messages() if isinstance(item, Card) else [item]
                left_detail_bytes -= len(encode_json(details))
                newest_first += reversed(details)
        return newest_first[::-1]


def _user_message(message: _UserMessage, links: FileLinks, left_bytes: int) -> tuple[Message, int]:
    """Return it with the files that fit and links to the others, and the bytes that are left then."""
    turn_id, given = message
    parts = [{"type": "text", "text": given.text}] if given.text else []
    for number, file in enumerate(given.files):
        if len(file.content or b"") <= left_bytes:
            left_bytes -= len(file.content or b"")
            parts.append(_file_part(file))
        else:
            parts.append(_file_part(File(file.media_type, url=links.url_of(turn_id, number))))
    return {"id": message_id_of(turn_id), "role": "user", "content": parts if given.files else given.text}, left_bytes


def as_text(value: Any) -> str:
    """Arguments and results are strings in this protocol."""
    return value if isinstance(value, str) else encode_json(value).decode()


def _best_match(cards: Sequence[Card], call_id: str, name: str | None, arguments: str | None) -> Card | None:
    """A request has no call id, and neither has a card that was rebuilt from one. ``ask`` may not even name a tool."""
    if name is None:
        return cards[0] if len(cards) == 1 else None
    named = [card for card in cards if card.name == name]
    by_id = [card for card in named if card.own_id == call_id]
    by_arguments = [card for card in named if card.arguments == arguments]
    return next(iter(by_id or by_arguments or named), None)


def _file_part(file: File) -> dict[str, Any]:
    kind = file.media_type.partition("/")[0]
    source = PartSource("url", file.url or "", file.media_type)
    if file.content is not None:
        source = PartSource("data", base64.b64encode(file.content).decode(), file.media_type)
    return {"type": kind if kind in ("image", "audio", "video") else "document", "source": source}
