"""What the host persists of a conversation beside the agent's state: finished turns, and open requests."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from typing import Any

from zmqagents.conversations.messages import HistoryEntry, InputRequest, TurnInput, TurnResponse, dump, load
from zmqagents.conversations.turn import Turn, digest_of
from zmqagents.errors import InputRequiredError, InvalidAnswerError, JobConflictError
from zmqagents.runtime.serialization.state import JsonList

MAX_RECENT = 16  # their responses are part of the conversation's state


@dataclass(frozen=True)
class Transcript:
    """It is replaced, never changed, so a snapshot needs no copy."""

    revision: int = 0
    """Counts the changes of the agent's state."""
    turns: list[dict[str, Any]] = field(default_factory=list)
    """The id, end time, input and response of each."""
    waiting: dict[str, Any] | None = None
    """While requests are open. ``ids`` maps their ids to the adapter's, and ``key`` is the idempotency key of the turn
    that answers. ``turns`` counts the turns that a dismissal rolls back, and ``before``, unless it is missing, is the
    agent's state before them. ``paused`` has the input and the notes of a turn that has called ``ask``."""

    @classmethod
    def of(cls, stored: Mapping[str, Any]) -> Transcript:
        """The inverse of ``stored``. It skips what a later release has added."""
        return cls(stored.get("revision", 0), stored.get("latest_turns", [])[::-1], stored.get("waiting"))

    def stored(self) -> dict[str, Any]:
        """The newest turn comes first, next to the end of the agent's state, so that a turn changes one chunk."""
        return {"revision": self.revision, "waiting": self.waiting, "latest_turns": JsonList(reversed(self.turns))}

    @property
    def requests(self) -> list[dict[str, Any]]:
        """The open ones."""
        return [] if self.waiting is None else self.turns[-1]["response"]["requests"]

    def find(self, turn_id: str) -> dict[str, Any] | None:
        """A finished turn, unless it has left the history."""
        return next((turn for turn in reversed(self.turns) if turn["id"] == turn_id), None)

    def response_to(self, turn_id: str, given: Mapping[str, Any]) -> dict[str, Any] | None:
        """None if the turn is new. Raises JobConflictError if its id was used for another input."""
        known = self.find(turn_id)
        if known is not None and known["input"] != given:
            raise JobConflictError(f"turn {turn_id!r} exists with another message: use another turn_id")
        return None if known is None else known["response"]

    def with_turn(
        self, turn: Turn, given: TurnInput, response: TurnResponse, waiting: dict[str, Any], max_turns: int
    ) -> Transcript:
        """After a successful turn. Requests get ids of their own: a framework's may repeat, and fit a stale answer."""
        ids = {digest_of([turn.idempotency_key, self.revision, one.id])[:16]: one.id for one in response.requests}
        requests = tuple(replace(one, id=public) for public, one in zip(ids, response.requests, strict=True))
        finished = datetime.now(timezone.utc).isoformat(timespec="milliseconds")
        written = dump(replace(response, requests=requests))
        turns = [*self.turns, {"id": turn.id, "finished": finished, "input": dump(given), "response": written}]
        if len(turns) > max_turns + max_turns // 10:  # in batches, since this changes another chunk
            del turns[:-max_turns]
        return Transcript(self.revision + 1, turns, {**waiting, "ids": ids} if ids else None)

    def dismissed(self) -> Transcript:
        """After the open requests were dropped."""
        count = (self.waiting or {})["turns"]
        cancelled = [{**turn, "cancelled": True} for turn in self.turns[-count:]]
        return Transcript(self.revision + 1, self.turns[:-count] + cancelled)


def check_input(given: TurnInput, requests: Sequence[InputRequest]) -> None:
    """Raises InputRequiredError or InvalidAnswerError unless the conversation can take this input now."""
    ids = ", ".join(repr(request.id) for request in requests)
    if given.answers is None:
        if requests:
            raise InputRequiredError(f"the conversation waits for answers to {ids}: answer or dismiss them first")
        return
    if not requests:
        raise InvalidAnswerError("the conversation has no open request: it was answered or dismissed already")
    if given.answers.keys() != {request.id for request in requests}:
        raise InvalidAnswerError(f"answer exactly the open requests {ids}, not {list(given.answers)!r:.200}")
    for request in requests:
        if request.kind == "approval" and not isinstance(answer := given.answers[request.id], bool):
            raise InvalidAnswerError(f"request {request.id!r} is an approval: answer True or False, not {answer!r:.80}")


def entries_of(turn: Mapping[str, Any]) -> list[HistoryEntry]:
    """The two sides of a finished turn."""
    common = {"turn_id": turn["id"], "finished": turn["finished"], "cancelled": turn.get("cancelled", False)}
    response = {**turn["response"], "data": turn["response"].get("output")}
    return [
        load(HistoryEntry, {**turn["input"], **common, "role": "user"}),
        load(HistoryEntry, {**response, **common, "role": "assistant"}),
    ]


class RecentTurns:
    """The responses, in the framework's own form, to the latest calls of a ``RemoteAgent`` that had a turn id.

    The runtime's deduplication of calls doesn't fit: it needs a store, and it replays failures, whereas a turn that was
    rolled back must run again under its id.
    """

    def __init__(self, state: Mapping[str, Any]) -> None:
        self._turns: list[list[Any]] = list(state.get("recent", ()))

    def response_to(self, turn_id: str, digest: str) -> Any:
        """None if the turn is new. Raises ValueError if the id was used for another message."""
        for known_id, known_digest, response in self._turns:
            if known_id == turn_id:
                if known_digest != digest:
                    raise ValueError(f"turn {turn_id!r} exists with another message: use another turn_id")
                return response
        return None

    def add(self, turn_id: str, digest: str, response: Any) -> None:
        """Record the response of a successful turn."""
        self._turns = [*self._turns, [turn_id, digest, response]][-MAX_RECENT:]

    def state(self) -> dict[str, Any]:
        """What to add to the conversation's state."""
        return {"recent": self._turns} if self._turns else {}
