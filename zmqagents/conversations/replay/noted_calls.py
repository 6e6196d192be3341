"""Finds the earlier call that a turn's local call repeats, since a callee may only get the records of that one.

A replay may skip a call, or make another, as when a cache has filled or the items of a loop have changed. A call that
repeats none gets a new number, and so no records.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import partial
from typing import NamedTuple

from zmqagents.conversations.replay.notes import CALLEE_LABEL, NotedCall, TurnNotes
from zmqagents.runtime.api.replay import CallDigests


class FoundCall(NamedTuple):
    """A call's entry in the notes."""

    noted: NotedCall
    label: str
    """The beginning of the names of its steps."""
    is_same: bool
    """Whether an earlier call had the same recipient and message."""
    has_question: bool
    """Whether one of its steps has asked. Under any other name, that step would ask again."""
    stands_for_ended: bool
    """Whether the earlier call had ended, or else one that this call may have replaced."""


class NotedCalls:
    """One attempt's use of the ``callee_calls`` in the notes."""

    def __init__(self, notes: TurnNotes) -> None:
        self._notes = notes
        self.questions_passed: Counter[str] = Counter()
        """How many answers the code has got so far, by the step that it runs in."""
        self._messages = {noted["message"] for noted in notes.callee_calls}
        self._unclaimed: defaultdict[tuple[str, str], dict[int, NotedCall]] = defaultdict(dict)
        for number, noted in enumerate(notes.callee_calls):
            self._unclaimed[noted["place"], noted["type"]][number] = noted

    def digest_of(self, message: object) -> str:
        """Return the digest of a call's message, as an earlier call with an equal one has noted it."""
        call = partial(print, message)
        digest = CallDigests.of(call, None).key
        if digest in self._messages or not self._messages:
            return digest
        return CallDigests.after_deploy(call, None, forms=(), is_key=self._messages.__contains__).key

    def claim(self, call: NotedCall, *, precedes_question: bool) -> FoundCall:
        """Return the entry of the call that this one repeats, or else add this one."""
        unclaimed = self._unclaimed[call["place"], call["type"]]
        candidates = {number: noted for number, noted in unclaimed.items() if noted["questions"] == call["questions"]}
        if precedes_question:  # a concurrent task may get its answer sooner in a replay
            candidates |= unclaimed
        number = self._match(call, candidates)
        if number is None:
            self._notes.callee_calls.append(call)
            label = _label_of(call, len(self._notes.callee_calls) - 1)
            has_ended = any(noted.get("has_ended") and noted["key"] == call["key"] for noted in candidates.values())
            return FoundCall(call, label, is_same=False, has_question=False, stands_for_ended=has_ended)
        noted = unclaimed.pop(number)
        is_same = (noted["key"], noted["message"]) == (call["key"], call["message"])
        return FoundCall(
            noted,
            _label_of(call, number),
            is_same=is_same,
            has_question=self._has_question(call, number),
            stands_for_ended=noted.get("has_ended", False),
        )

    def _match(self, call: NotedCall, candidates: dict[int, NotedCall]) -> int | None:
        for member in ("message", "first_step"):  # a message may contain an id or the time
            for number, noted in candidates.items():
                if noted["key"] == call["key"] and noted.get(member) == call.get(member):
                    return number
        if any(self._has_question(call, number) for number in candidates):  # a random key must not lose the answer
            return next(iter(candidates))
        return None

    def _has_question(self, call: NotedCall, number: int) -> bool:
        label = _label_of(call, number)
        return any(label in question for question in self._notes.answers)


def _label_of(call: NotedCall, number: int) -> str:
    return f"{CALLEE_LABEL}{call['type']} {number + 1}: "
