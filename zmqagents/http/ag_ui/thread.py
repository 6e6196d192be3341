"""The messages that a page should show, built from the history and from the parts of a running turn.

Both get their ids by counting within the turn, so a message has the same id in the stream and in later snapshots.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

from zmqagents.conversations import HistoryEntry, InputRequest, ToolCall, ToolResult, TurnInput, TurnMessage
from zmqagents.http.ag_ui.runs import ThreadMessage, is_frontend_call
from zmqagents.http.bodies import encode_json
from zmqagents.http.turns import with_refusal_as_text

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
    result: str | None = None
    is_abridged: bool = False
    """Whether the history has only the start of an argument, or of the result."""
    is_edited: bool = False
    """Whether it was approved with other arguments."""

    @property
    def unique_id(self) -> str:
        """The id for a call whose own is taken."""
        return f"{self.call_id}~{self.message_id}"

    @property
    def result_id(self) -> str:
        """The id of the message with its result."""
        return f"{self.message_id}:result"

    def messages(self) -> list[Message]:
        """Return the message with the call, and that with its result if it has one."""
        call = {"id": self.call_id, "function": {"name": self.name, "arguments": self.arguments}, "type": "function"}
        result = {"id": self.result_id, "toolCallId": self.call_id, "role": "tool", "content": self.result}
        calling = {"id": self.message_id, "role": "assistant", "toolCalls": [call]}
        return [calling] if self.result is None else [calling, result]


class UserMessage(NamedTuple):
    """The message of a turn, with its files."""

    turn_id: str
    given: TurnInput | HistoryEntry


Item: TypeAlias = UserMessage | Message | Card


class Thread:
    """The turns of a history that still count. The turn after them can be added part by part."""

    def __init__(self, history: Sequence[HistoryEntry]) -> None:
        self.requests: list[tuple[InputRequest, Card | None]] = []
        """The requests of the last finished turn, with their calls."""
        self._exchanges: list[list[Item]] = [[]]  # the first is for answers whose message has left the history
        self._call_ids: set[str] = set()
        self._waiting: list[Card] = []
        """The calls of the present exchange that have no result."""
        self._answered: dict[Card, Any] = {}
        """The calls whose result is the person's answer, unless the agent reports another."""
        self._turn_id = ""
        self._counts: Counter[str] = Counter()
        entries = [entry for entry in history if not entry.cancelled]
        for given, response in zip(entries[::2], entries[1::2], strict=True):
            self.begin_turn(given.turn_id, given)
            for message in with_refusal_as_text(response).messages:
                self._add_recorded(message)
            self.end_turn(response.requests)

    def _add_recorded(self, message: TurnMessage) -> None:
        if message.kind != "tool":
            self.add_text(message.kind, message.source)["content"] = message.text
            return
        may_end_earlier_call = message.has_result and message.arguments is None
        earlier = _best_match(self._waiting, message.id, message.name, None) if may_end_earlier_call else None
        card = earlier or self.add_call(ToolCall(message.id, message.name, message.arguments))
        card.is_abridged |= message.abridged
        if message.has_result:
            self._close(card, message.result)

    # -- one turn ----------------------------------------------------------------------------------------------

    def begin_turn(self, turn_id: str, given: TurnInput | HistoryEntry) -> None:
        """Begin a turn, and add its message. Answers to interrupts are not messages."""
        self._turn_id = turn_id
        self._counts.clear()
        if given.answers is None:
            self._exchanges.append([UserMessage(turn_id, given)])
            self._waiting = []
            return
        for request, card in self.requests:
            if card is None or request.id not in given.answers:
                continue
            answer = given.answers[request.id]
            card.is_edited |= request.id in given.decisions and given.decisions[request.id].arguments is not None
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
        self._exchanges[-1].append(message)
        return message

    def add_call(self, call: ToolCall) -> Card:
        """Add a tool call, and return its card.

        Frameworks announce a call that has waited again, or for the first time.
        """
        arguments = None if call.arguments is None else as_text(call.arguments)
        asked = (card for _, card in self.requests if card in self._waiting and card is not None)
        resumed = [card for card in asked if card.own_id in (None, call.id) and self._answered.get(card) != REJECTED]
        card = _best_match(resumed, call.id, call.name, arguments) or self._new_card(call.id, call.name)
        card.own_id = call.id
        card.arguments = arguments or card.arguments
        return card

    def add_result(self, result: ToolResult) -> Card | None:
        """Add a tool's result, and return its card; None if the thread lacks its call."""
        card = _best_match(self._waiting, result.id, result.name, None)
        return None if card is None else self._close(card, result.result)

    def end_turn(self, requests: Sequence[InputRequest]) -> list[Card]:
        """Give each request its call. Returns the calls for which the answer is all there is."""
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
        card = Card(self._next_id("call"), call_id, name)
        # Some providers reuse ids in each turn, and the client would take the call for the earlier one.
        if not call_id or call_id in self._call_ids:
            card.call_id = card.unique_id
        self._call_ids.add(card.call_id)
        self._waiting.append(card)
        self._exchanges[-1].append(card)
        return card

    def _close(self, card: Card, content: Any) -> Card:
        self._waiting.remove(card)
        card.result = as_text(content)
        return card

    # -- the page ----------------------------------------------------------------------------------------------

    def frontend_results(self, sent: Iterable[ThreadMessage]) -> dict[str, Any]:
        """Return what the page has sent for the open calls of its own tools, by the ids of their requests."""
        results = {
            str(message.tool_call_id): as_text(message.error or message.content)
            for message in sent
            if message.role == "tool"
        }
        calls = ((request, card) for request, card in self.requests if card is not None and is_frontend_call(request))
        return {request.id: results[card.call_id] for request, card in calls if card.call_id in results}

    def exchanges(self) -> list[list[Item]]:
        """Return each of the user's messages with all that has followed it, except calls that were cut off."""
        return [[item for item in items if not self._is_cut_off(item)] for items in self._exchanges]

    def _is_cut_off(self, item: Item) -> bool:
        return isinstance(item, Card) and item.result is None and item not in self._waiting


def as_text(value: Any) -> str:
    """Return arguments or a result as a string, which the protocol requires."""
    return value if isinstance(value, str) else encode_json(value).decode()


def _best_match(cards: Sequence[Card], call_id: str, name: str | None, arguments: str | None) -> Card | None:
    """Find a call's card by its name, and then by its id or arguments.

    A request has no call id, and neither has a card that was rebuilt from one. ``ask`` may not even name a tool.
    """
    if name is None:
        return cards[0] if len(cards) == 1 else None
    named = [card for card in cards if card.name == name]
    by_id = [card for card in named if card.own_id == call_id]
    by_arguments = [card for card in named if card.arguments == arguments]
    return next(iter(by_id or by_arguments or named), None)
