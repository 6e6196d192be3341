"""The messages that a page should show, built from the history and from the parts of a running turn.

Both get their ids by counting within the turn, so a message has the same id in the stream and in the history.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

from zmqagents.conversations import HistoryEntry, InputRequest, ToolCall, ToolResult, TurnInput, TurnMessage
from zmqagents.conversations.messages import FRONTEND_CALL
from zmqagents.http.turns import with_refusal_as_text

REJECTED = "The call was rejected."


@dataclass(eq=False)
class Text:
    """A text or a model's reasoning on the page."""

    id: str
    kind: str
    """``text`` or ``reasoning``."""
    source: str
    pieces: list[str] = field(default_factory=list)

    @property
    def content(self) -> str:
        """The text so far."""
        return "".join(self.pieces)


@dataclass(eq=False)
class Card:
    """A tool call on the page, with its result if it has one."""

    turn_id: str
    message_id: str
    call_id: str
    name: str
    arguments: Any = field(default_factory=dict)
    own_id: str | None = None
    """The agent's id for the call; None while only a request without ``tool_call_id`` has described it."""
    result: Any = None
    has_result: bool = False
    is_error: bool = False
    is_abridged: bool = False
    """Whether the history has shortened an argument, or the result."""
    is_edited: bool = False
    """Whether it was approved with other arguments."""
    is_rejected: bool = False
    """Whether an approval of the call itself was refused. A tool may also ask about a detail, and go on without it."""

    @property
    def unique_id(self) -> str:
        """The id for a call whose own is taken."""
        return f"{self.call_id}~{self.message_id}"

    @property
    def result_id(self) -> str:
        """The id of the message with its result."""
        return f"{self.message_id}:result"


class UserMessage(NamedTuple):
    """The message of a turn, with its files."""

    turn_id: str
    given: TurnInput | HistoryEntry


Item: TypeAlias = UserMessage | Text | Card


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
        for given, response in shown_turns([entry for entry in history if not entry.cancelled]):
            self.add_turn(given, response)

    def add_turn(self, given: HistoryEntry, response: HistoryEntry) -> None:
        """Add a finished turn."""
        self.begin_turn(given.turn_id, given)
        for message in with_refusal_as_text(response).messages:
            self._add_recorded(message)
        self.end_turn(response.requests)

    def replace_exchange(self, turn: Sequence[HistoryEntry]) -> bool:
        """Replace the turn that was added part by part with its two entries, if it has begun the last exchange.

        Returns False otherwise, since an answer has changed the calls of earlier turns.
        """
        begun = [item.turn_id for item in self._exchanges[-1] if isinstance(item, UserMessage)]
        if not turn or turn[0].cancelled or begun != [turn[0].turn_id]:
            return False
        self._call_ids -= {item.call_id for item in self._exchanges.pop() if isinstance(item, Card)}
        self.requests = []
        self.add_turn(*turn)
        return True

    def add_failed(self, given: TurnInput | HistoryEntry, response: HistoryEntry) -> None:
        """Add a failed turn that the history lacks. The requests that it has answered stay open."""
        self.begin_turn(response.turn_id, given)
        for message in response.messages:
            self._add_recorded(message)

    def _add_recorded(self, message: TurnMessage) -> None:
        if message.kind != "tool":
            self.add_text(message.kind, message.source).pieces.append(message.text)
            return
        may_end_earlier_call = message.has_result and message.arguments is None
        earlier = _best_match(self._waiting, message.id, message.name, None) if may_end_earlier_call else None
        card = earlier or self.add_call(ToolCall(message.id, message.name, message.arguments))
        card.is_abridged |= message.abridged
        if message.has_result:
            self._close(card, message.result, is_error=message.is_error)

    # -- one turn ----------------------------------------------------------------------------------------------

    def begin_turn(self, turn_id: str, given: TurnInput | HistoryEntry) -> None:
        """Begin a turn, and add its message. Answers to requests are not messages."""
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
            if is_frontend_call(request):  # the page has run the tool, so its answer is the call's result
                self._close(card, answer)
            elif request.kind == "question":
                self._answered[card] = answer
            elif (answer.get("approved") if isinstance(answer, dict) else answer) is False:
                self._answered[card] = REJECTED
                card.is_rejected = request.tool == card.name

    def add_text(self, kind: str, source: str) -> Text:
        """Add and return an empty message of the kind ``text`` or ``reasoning``."""
        text = Text(self._next_id("response" if kind == "text" else kind), kind, source)
        self._append(text)
        return text

    def add_call(self, call: ToolCall) -> Card:
        """Add a tool call, and return its card.

        Frameworks announce a call that has waited again, or for the first time.
        """
        earlier = (card for card in self._waiting if card.turn_id != self._turn_id and not card.is_rejected)
        resumed = [card for card in earlier if card.own_id in (None, call.id)]
        card = _best_match(resumed, call.id, call.name, call.arguments) or self._new_card(call.id, call.name)
        card.own_id = call.id
        card.arguments = card.arguments if call.arguments in (None, "") else call.arguments
        return card

    def add_result(self, result: ToolResult) -> Card | None:
        """Add a tool's result, and return its card; None if the thread lacks its call."""
        card = _best_match(self._waiting, result.id, result.name, None)
        return None if card is None else self._close(card, result.result, is_error=result.is_error)

    def end_turn(self, requests: Sequence[InputRequest]) -> list[Card]:
        """Give each request its call. Returns the calls for which the answer is all there is."""
        open_ids = {request.id for request in requests}
        if still_open := [(request, card) for request, card in self.requests if request.id in open_ids]:
            self.requests = still_open  # the turn has brought only some answers, so the agent has not run
            return []
        answered = [(card, self._answered[card]) for card in self._waiting if card in self._answered]
        # A tool that has got the answer to a question may be the one that asks again.
        results = [self._close(card, answer) for card, answer in answered if card.is_rejected or not requests]
        free = sorted(self._waiting, key=lambda card: card in self._answered)
        self.requests = [(request, self._take_card(request, free)) for request in requests]
        if not requests:  # a call that was cut off would seem to run forever
            self._waiting = []
        return results

    def _take_card(self, request: InputRequest, free: list[Card]) -> Card | None:
        """Remove a request's call from ``free``, or add it if the agent has not announced it."""
        call_id = request.tool_call_id
        card = next((card for card in free if call_id and card.own_id == call_id), None)
        # A request with both a call id and a tool names its call exactly. Any other may need a guess.
        if card is None and not (call_id and request.tool):
            card = _best_match(free, request.id, request.tool, request.arguments)
        is_new = card is None
        if card is not None:
            free.remove(card)
        elif request.tool is not None:
            card = self._new_card(request.id, request.tool)
            card.own_id = call_id
        # The page runs its own tool with these arguments, which the history may have abridged.
        if card is not None and (is_new or card.own_id is None or is_frontend_call(request)):
            card.arguments = {} if request.arguments is None else request.arguments
        return card

    def _append(self, item: Text | Card) -> None:
        self._exchanges[-1].append(item)

    def _next_id(self, kind: str) -> str:
        self._counts[kind] += 1
        return f"{self._turn_id}:{kind}" + ("" if self._counts[kind] == 1 else f":{self._counts[kind]}")

    def _new_card(self, call_id: str, name: str) -> Card:
        card = Card(self._turn_id, self._next_id("call"), call_id, name)
        # Some providers reuse ids in each turn, and the client would take the call for the earlier one.
        if not call_id or call_id in self._call_ids:
            card.call_id = card.unique_id
        self._call_ids.add(card.call_id)
        self._waiting.append(card)
        self._append(card)
        return card

    def _close(self, card: Card, content: Any, *, is_error: bool = False) -> Card:
        self._waiting.remove(card)
        card.result, card.has_result, card.is_error = content, True, is_error
        return card

    # -- the page ----------------------------------------------------------------------------------------------

    def exchanges(self, start: int = 0) -> list[list[Item]]:
        """Return each of the user's messages with all that has followed it, except calls that were cut off."""
        return [[item for item in items if not self._is_cut_off(item)] for items in self._exchanges[start:]]

    def _is_cut_off(self, item: Item) -> bool:
        return isinstance(item, Card) and not item.has_result and item not in self._waiting


def shown_turns(entries: Sequence[HistoryEntry]) -> list[tuple[HistoryEntry, HistoryEntry]]:
    """Pair the entries. A failed answer that has left its requests open is omitted, since a page never had its step."""
    turns = zip(entries[::2], entries[1::2], strict=True)
    return [(given, response) for given, response in turns if not (response.failed and response.requests)]


def is_frontend_call(request: InputRequest) -> bool:
    """Return whether the page itself answers this request, with the result of one of its tools."""
    return request.kind == "question" and request.text == FRONTEND_CALL


def _best_match(cards: Sequence[Card], call_id: str, name: str | None, arguments: Any) -> Card | None:
    """Find a call's card by its name, and then by its id or arguments.

    A request may lack the id of its call, and so does a card that was made from it. ``ask`` may not even name a tool.
    """
    if name is None:
        return cards[0] if len(cards) == 1 else None
    named = [card for card in cards if card.name == name]
    by_id = [card for card in named if card.own_id == call_id]
    by_arguments = [card for card in named if card.arguments == arguments]
    return next(iter(by_id or by_arguments or named), None)
