"""The messages that a page should show.

Texts and files come from the history. That has no tool calls, so those are carried over from the page's own messages,
and never reach the agent. After a reload, only the calls that wait for an answer return, rebuilt from their requests.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

import msgspec
from msgspec import Struct

from zmqagents.conversations import File, HistoryEntry, InputRequest, ToolCall, ToolResult, TurnInput
from zmqagents.http.ag_ui.runs import PartSource, ThreadMessage, is_frontend_call, message_id_of
from zmqagents.http.bodies import encode_json

Message = dict[str, Any]

_CALL = ":call:"  # in the id of a call's message, after that of its turn


class _Function(Struct):
    name: str
    arguments: str


class _PageCall(Struct):
    id: str
    function: _Function
    type: Literal["function"] = "function"


@dataclass(eq=False)
class Card:
    """A tool call on the page, with its result if it has one."""

    message_id: str
    call_id: str
    name: str
    arguments: str
    own_id: str = ""
    """The agent's id for the call, if that is known and differs."""
    result: Message | None = None

    @property
    def turn_id(self) -> str:
        """The turn that made the call."""
        return self.message_id.rpartition(_CALL)[0]

    def messages(self) -> list[Message]:
        """As a snapshot has it."""
        call = _PageCall(self.call_id, _Function(self.name, self.arguments))
        return [{"id": self.message_id, "role": "assistant", "toolCalls": [call]}, *filter(None, [self.result])]


class Thread:
    """One page's thread during a run.

    Args:
        messages: What the page has sent.
        file_url: Returns the link to a turn's attachment, by its number.
        max_inline_bytes: How much of the newest files a snapshot contains. The page sends them back with each run.
    """

    def __init__(
        self, messages: Iterable[ThreadMessage], file_url: Callable[[str, int], str], max_inline_bytes: int
    ) -> None:
        self._file_url = file_url
        self._max_inline_bytes = max_inline_bytes
        self._cards: dict[str, Card] = {}
        """By call id, oldest first."""
        self._waiting: list[Card] = []
        """Those of the present exchange that have no result."""
        for message in messages:
            self._carry_over(message)

    def _carry_over(self, message: ThreadMessage) -> None:
        if message.role == "assistant" and _CALL in message.id:
            with suppress(msgspec.ValidationError):  # a page may have changed it
                [call] = msgspec.convert(message.tool_calls, tuple[_PageCall])
                self._cards[call.id] = Card(message.id, call.id, call.function.name, call.function.arguments)
        elif message.role == "tool" and isinstance(message.tool_call_id, str) and message.tool_call_id in self._cards:
            error = {"error": message.error} if isinstance(message.error, str) else {}
            result = _result_message(message.id, message.tool_call_id, message.content)
            self._cards[message.tool_call_id].result = {**result, **error}

    # -- tool calls --------------------------------------------------------------------------------------------

    def begin_turn(self, turn_id: str, earlier: Sequence[HistoryEntry], given: TurnInput) -> None:
        """Retract what an earlier attempt has shown. ``earlier`` is the history before the turn."""
        self._cards = {call_id: card for call_id, card in self._cards.items() if card.turn_id != turn_id}
        for card in self._cards.values():
            if card.result is not None and card.result["id"].startswith(f"{turn_id}:"):
                card.result = None
        self._waiting = []
        if given.answers is not None:
            self.cards_of(earlier)
            exchange = _last_exchange(earlier)
            self._waiting = [card for card in self._cards.values() if card.turn_id in exchange and not card.result]

    def add_call(self, turn_id: str, number: int, call: ToolCall) -> Card:
        """Its card. Frameworks announce a call that has waited again, or for the first time."""
        arguments = as_text(call.arguments or {})
        unannounced = [card for card in self._waiting if not card.own_id]
        card = _best_match(unannounced, call.id, call.name, arguments)
        if card is None:
            # Some providers reuse ids in each turn, and the client would take the call for the earlier one.
            call_id = f"{call.id}~{turn_id}:{number}" if not call.id or call.id in self._cards else call.id
            card = self._cards[call_id] = Card(f"{turn_id}{_CALL}{number}", call_id, call.name, arguments)
            self._waiting.append(card)
        card.own_id = call.id or card.call_id
        card.arguments = arguments
        return card

    def add_result(self, message_id: str, result: ToolResult) -> Message | None:
        """Its message; None if the page lacks its call."""
        card = _best_match(self._waiting, result.id, result.name, None)
        return None if card is None else self._close(card, message_id, result.result)

    def add_answers(self, turn_id: str, earlier: Sequence[HistoryEntry], given: TurnInput) -> list[Message]:
        """The results of the calls for which the answer is all there is: a rejection, or an external result."""
        results = []
        for request, card in self.cards_of(earlier, is_adding=False):
            answer = (given.answers or {}).get(request.id, msgspec.UNSET)
            approved = answer.get("approved") if isinstance(answer, dict) else answer
            has_run = request.kind == "approval" and approved is True
            if card in self._waiting and answer is not msgspec.UNSET and not has_run:
                content = "The call was rejected." if request.kind == "approval" else answer
                results.append(self._close(card, f"{turn_id}:answer:{request.id}", content))
        return results

    def _close(self, card: Card, message_id: str, content: Any) -> Message:
        self._waiting.remove(card)
        card.result = _result_message(message_id, card.call_id, content)
        return card.result

    def cards_of(self, history: Sequence[HistoryEntry], *, is_adding: bool = True) -> list[tuple[InputRequest, Card]]:
        """The requests that are open after this history, with their calls. It adds those that the page lacks."""
        if not history or history[-1].cancelled:
            return []
        exchange = _last_exchange(history)
        cards = [card for card in self._cards.values() if card.turn_id in exchange]
        found = []
        for request in history[-1].requests:
            # The page answers its own tool by giving the card a result.
            free = [card for card in cards if card.result is None or _has_page_result(card, request, exchange)]
            free.sort(key=lambda card: card.turn_id != history[-1].turn_id)
            arguments = None if request.arguments is None else as_text(request.arguments)
            card = _best_match(free, request.id, request.tool, arguments)
            if card is not None:
                cards.remove(card)
            elif request.tool is not None and is_adding:
                message_id = f"{history[-1].turn_id}{_CALL}{request.id}"
                card = self._cards[request.id] = Card(message_id, request.id, request.tool, arguments or "{}")
            if card is not None:
                found.append((request, card))
        return found

    def frontend_results(self, history: Sequence[HistoryEntry]) -> dict[str, Any]:
        """What the page has sent for the open calls of its own tools, by the ids of their requests."""
        return {
            request.id: card.result.get("error") or card.result["content"]
            for request, card in self.cards_of(history, is_adding=False)
            if card.result is not None and is_frontend_call(request) and card.turn_id == history[-1].turn_id
        }

    # -- snapshots ---------------------------------------------------------------------------------------------

    def messages(self, history: Sequence[HistoryEntry], turn: tuple[str, TurnInput] | None = None) -> list[Message]:
        """The turns that still count, and the message of an unfinished ``turn``, given by its id and input."""
        entries = [entry for entry in history if not entry.cancelled]
        inputs: list[tuple[str, TurnInput | HistoryEntry]] = [(one.turn_id, one) for one in entries[::2]]
        inlined = self._inlined([*inputs, *filter(None, [turn])])
        cards: dict[str, list[Message]] = {}
        waiting = _last_exchange(entries) if entries and entries[-1].requests else set()
        for card in self._cards.values():
            # A call whose result the page has missed, as when an approver decided, would seem to run forever.
            if card.result is not None or card.turn_id in waiting:
                cards.setdefault(card.turn_id, []).extend(card.messages())
        messages: list[Message] = []
        for entry in entries:
            if entry.role == "user":
                messages += self._user_message(entry.turn_id, entry, inlined)
                continue
            calls = cards.get(entry.turn_id, [])
            response = {"id": response_id(entry.turn_id), "role": "assistant", "content": entry.text}
            texts = [response] if entry.text else []
            messages += [*texts, *calls] if entry.requests else [*calls, *texts]
        return messages if turn is None else [*messages, *self._user_message(*turn, inlined)]

    def _inlined(self, inputs: Sequence[tuple[str, TurnInput | HistoryEntry]]) -> set[tuple[str, int]]:
        """The newest files that fit, by turn and number."""
        inlined = set()
        left_bytes = self._max_inline_bytes
        for turn_id, given in reversed(inputs):
            for number, file in enumerate(given.files):
                if len(file.content or b"") <= left_bytes:
                    left_bytes -= len(file.content or b"")
                    inlined.add((turn_id, number))
        return inlined

    def _user_message(
        self, turn_id: str, given: TurnInput | HistoryEntry, inlined: set[tuple[str, int]]
    ) -> list[Message]:
        """Answers to interrupts are not messages."""
        if given.answers is not None:
            return []
        files = [
            file if (turn_id, number) in inlined else File(file.media_type, url=self._file_url(turn_id, number))
            for number, file in enumerate(given.files)
        ]
        texts = [{"type": "text", "text": given.text}] if given.text else []
        content = [*texts, *map(_file_part, files)] if files else given.text
        return [{"id": message_id_of(turn_id), "role": "user", "content": content}]


def as_text(value: Any) -> str:
    """Arguments and results are strings in this protocol."""
    return value if isinstance(value, str) else encode_json(value).decode()


def response_id(turn_id: str) -> str:
    """The id of the message with a turn's text."""
    return f"{turn_id}:response"


def _result_message(message_id: str, call_id: str, content: Any) -> Message:
    return {"id": message_id, "role": "tool", "toolCallId": call_id, "content": as_text(content)}


def _has_page_result(card: Card, request: InputRequest, exchange: set[str]) -> bool:
    is_ours = card.result is not None and card.result["id"].startswith(tuple(f"{one}:" for one in exchange))
    return is_frontend_call(request) and not is_ours


def _last_exchange(history: Sequence[HistoryEntry]) -> set[str]:
    """The ids of the last turn with a message, and of those that have answered since."""
    ids = set()
    for entry in reversed(history):
        ids.add(entry.turn_id)
        if entry.role == "user" and entry.answers is None:
            break
    return ids


def _best_match(cards: Sequence[Card], call_id: str, name: str | None, arguments: str | None) -> Card | None:
    """A request has no call id, and neither has a card that was rebuilt from one. ``ask`` may not even name a tool."""
    if name is None:
        return cards[0] if len(cards) == 1 else None
    named = [card for card in cards if card.name == name]
    by_id = [card for card in named if call_id in (card.own_id, card.call_id.partition("~")[0])]
    by_arguments = [card for card in named if card.arguments == arguments]
    return next(iter(by_id or by_arguments or named), None)


def _file_part(file: File) -> dict[str, Any]:
    kind = file.media_type.partition("/")[0]
    source = PartSource("url", file.url or "", file.media_type)
    if file.content is not None:
        source = PartSource("data", base64.b64encode(file.content).decode(), file.media_type)
    return {"type": kind if kind in ("image", "audio", "video") else "document", "source": source}
