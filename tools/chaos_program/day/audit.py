"""Compares the journals of the tools and the model with what the users saw, and with their histories."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import TypeAlias

from tools.chaos_program.day.terms import APPROVER, FINISHED, RECEIPT
from tools.chaos_program.journal import Entry

ACCEPTED, NOT_FOUND = 202, 404

Index: TypeAlias = defaultdict[tuple[str, str], list[Entry]]
"""Entries by their kind and a message, user, turn or receipt that they name."""


def audit(entries: Sequence[Entry]) -> Iterator[str]:
    """Yield each violation. Every user has left, and all work has finished."""
    yield from repeated_tools(entries)
    index: Index = defaultdict(list)
    for entry in entries:
        for subject in entry.keys() & {"message", "user", "turn", "receipt"}:
            index[entry["what"], entry[subject]].append(entry)
    for user in sorted({entry["user"] for entry in entries if entry["what"] == "reloaded"}):
        for reload in index["reloaded", user]:
            sights = [seen for seen in index["saw", user] if seen["at"] < reload["at"]]
            yield from wrong_history(reload["turns"], sights, index)
        history = index["reloaded", user][-1]["turns"]
        if not may_be_summarized(index["saw", user], index):
            yield from wrong_memory(history, index)
        yield from (f"on_turn_ended has missed {one['id']}" for one in history if not index["notified", one["id"]])
        exchanges = _exchanges_in(history)
        for seen in index["saw", user]:
            yield from wrong_effects(seen, exchanges.get(seen["message"], []), index)


def _exchanges_in(history: Sequence[Entry]) -> dict[str, list[Entry]]:
    """Return, by message, its turn and those that have answered its requests."""
    exchanges: dict[str, list[Entry]] = {}
    message = ""
    for turn in history:
        message = message if turn["answers"] else turn["id"]
        exchanges.setdefault(message, []).append(turn)
    return exchanges


def repeated_tools(entries: Iterable[Entry]) -> Iterator[str]:
    """A tool may run again only if a fault has cut it off, or a kill has come before the model had its result.

    A worker that drains cancels its unfinished tools, but must store the results of those that end within its drain
    time. Once the store has had an outage, any result that the model has not had may have failed to commit.
    """
    latest: dict[tuple[str, str], Entry] = {}
    faults: dict[str, Entry] = {}
    delivered: set[str] = set()
    has_had_outage = False
    for entry in entries:
        has_had_outage |= entry["what"] == "outage"
        if entry["what"] == "fault":
            faults[entry["worker"]] = entry
        elif entry["what"] == "prompted":
            delivered.update(entry["results"])
        elif entry["what"] in ("began", "ended"):
            run = entry["tool"], entry["message"]
            before, latest[run] = latest.get(run), entry
            if entry["what"] == "ended" or before is None:
                continue
            is_excused = has_had_outage or (before["by"] in faults and _is_cut_off(before, faults[before["by"]]))
            if not is_excused or before["receipt"] in delivered:
                yield f"{' of '.join(run)} ran again on {entry['by']}, after it {before['what']} on {before['by']}"


def _is_cut_off(run: Entry, fault: Entry) -> bool:
    if fault["signal"] == "SIGKILL" or run["what"] == "began":
        return True
    # A tool can still end while the cancellation is on its way through the framework's tasks.
    return bool(run["at"] >= fault["at"] + fault["drain_s"])


def wrong_history(history: Sequence[Entry], sights: Sequence[Entry], index: Index) -> Iterator[str]:
    """The history has the messages that their user has not discarded, as she has seen them."""
    exchanges = _exchanges_in(history)
    # A Stop that comes after an approved tool has finished keeps the turn, even without ``keep``.
    refunded = {message for message, turns in exchanges.items() if turns[-1]["answers"] and turns[-1]["receipts"]}
    expected = {one["message"]: one for one in sights if one["outcome"] != "discarded" or one["message"] in refunded}
    if list(exchanges) != list(expected):
        yield f"a history has {list(exchanges)} instead of {list(expected)}"
        return
    for message, seen in expected.items():
        turn, is_whole = exchanges[message][0], seen["outcome"] == "succeeded"
        for name in ("text", "photos", "reply") if is_whole else ("text", "photos"):
            if turn[name] != seen[name]:
                yield f"{message} has the {name} {turn[name]!r} in the history, but its user saw {seen[name]!r}"
        # A result may stream before it is stored, and a new attempt retracts it. ``repeated_tools`` judges the repeat.
        runs = index["began", message]
        latest = {run["tool"]: run for run in runs}
        retracted = {run["receipt"] for run in runs if run is not latest[run["tool"]]}
        if lost := sorted(set(seen["receipts"]) - retracted - set(turn["receipts"])):
            yield f"{message} lacks {lost} in the history, which its user saw"
        if not is_whole and not exchanges[message][-1]["stopped"]:  # a late Stop hits the turn with the answer
            yield f"{message} is not stopped in the history, but its user saw it {seen['outcome']}"


def may_be_summarized(sights: Sequence[Entry], index: Index) -> bool:
    """Return whether the model has failed at once on both messages after a kept failure.

    The provider then seems to refuse the kept turn, so the host gives the model only a summary of it.
    """

    def has_failed_at_once(seen: Entry) -> bool:
        return any(not failure["results"] for failure in index["model failed", seen["message"]])

    for kept, first, second in zip(sights, sights[1:], sights[2:], strict=False):
        is_suspect = kept["outcome"] == "kept" and index["model failed", kept["message"]]
        if is_suspect and first["outcome"] != "succeeded" and has_failed_at_once(first) and has_failed_at_once(second):
            return True
    return False


def wrong_memory(history: Sequence[Entry], index: Index) -> Iterator[str]:
    """The model's prompt and the persisted ``deps`` have just what the history has."""
    words: list[str] = []
    receipts: list[str] = []
    # If Stop meets a graph's tool as it returns, the model learns only that the tool has finished.
    may_be_withheld = {turn["receipts"][-1] for turn in history if turn["stopped"] and turn["receipts"]}
    for turn in history:
        words += [] if turn["answers"] else [turn["id"], *turn["photos"]]
        for receipt in turn["receipts"]:
            [run] = index["began", receipt]
            if run["deps"] not in (None, receipts):
                yield f"{run['tool']} of {run['message']} had the deps {run['deps']} instead of {receipts}"
            receipts.append(receipt)
            words.append(receipt)
        has_last_words = not turn["stopped"] and not turn["asks"]
        is_faithful = all(
            said == word or (said == FINISHED and word in may_be_withheld)
            for said, word in zip_longest(turn["reply"].split()[1:], words)
        )
        if has_last_words and not is_faithful:
            yield f"the model has replied {turn['reply']!r} after a history of {words}"


def wrong_effects(seen: Entry, exchange: Sequence[Entry], index: Index) -> Iterator[str]:
    """Only its model fails a turn, a refund needs an approval, and only unapproved tools can be discarded."""
    message = seen["message"]
    if seen["failures"] > len(index["model failed", message]):
        yield f"{message} has failed more often than its model"
    is_approved = seen["text"].endswith("approve") and _is_decided(message, index)
    if not is_approved and any(run["tool"] == "refund" for run in index["began", message]):
        yield f"{message} was refunded without an approval"
    lasting = RECEIPT if exchange else f"{RECEIPT}refund"
    delivered = {one for call in index["prompted", message] for one in call["results"] if one.startswith(lasting)}
    if lost := sorted(delivered.difference(*(turn["receipts"] for turn in exchange))):
        yield f"{message} lacks {lost} in the history, which its model saw"
    # A dismissal removes the requests from their turn, and marks that as stopped.
    is_left_alone = seen["outcome"] in ("succeeded", "dismissed")
    if exchange and is_left_alone and (exchange[0]["asks"] or exchange[0]["stopped"]):
        yield from wrong_decision(exchange, index)


def wrong_decision(exchange: Sequence[Entry], index: Index) -> Iterator[str]:
    """A request ends with its approver's decision, or else expires."""
    turn, *answering = exchange
    message = turn["id"]
    if not any(mail["status"] != NOT_FOUND or mail["is_late"] for mail in index["opened", message]):
        yield f"no notification has led the approver to the request of {message}"
    decided, expired = [([turn["text"].endswith("approve")], [APPROVER])], [([False], ["expired"])]
    allowed = [decided if _is_decided(message, index) else expired]
    # After the model has failed on an answer, the deadline may decline the request, or dismiss it.
    if any(len(failure["results"]) > 1 for failure in index["model failed", message]):
        allowed.append([] if turn["stopped"] else expired)
    if (end := [(one["answers"], one["deciders"]) for one in answering]) not in allowed:
        yield f"the request of {message} has ended with {end} instead of one of {allowed}"


def _is_decided(message: str, index: Index) -> bool:
    return any(mail["status"] == ACCEPTED for mail in index["opened", message])
