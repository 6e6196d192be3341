"""What a page has of the assistant's message, and the chunks that bring it up to date.

Chunks can append parts, and change those that have an id. Anything else takes ``reset-step``, which erases the latest
step. Version 6 of the SDK fails on that chunk, and requests name no version, so it is sent only if the page is wrong.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from zmqagents.conversations.history.message_log import is_same_text
from zmqagents.http.ai_sdk.answer import Part
from zmqagents.http.bodies import encode_json

UNREAD_OUTPUT = "zmqagents: an output that was not read"
"""Stands for a tool's result that the page has, but that was skipped in its request."""

_KEYED_DATA = ("data-request", "data-output")
_UNKEYED = ("text", "reasoning", "file")


def chunk(kind: str, **members: Any) -> bytes:
    """Return a server-sent event. Null is a valid input, output or datum, so it is not omitted."""
    return b"data: %b\n\n" % encode_json({"type": kind, **members})


# Version 6 quotes the chunk in its error, where the manual's `onError` finds the function's name.
RESET = chunk("reset-step", reason="the answer was corrected: call resumeStream(), or upgrade the package ai to 7")


def text_start(part: Part, text_id: str) -> bytes:
    """Return the chunk that begins a text or a reasoning."""
    return chunk(f"{part['type']}-start", id=text_id, **_pick(part, "providerMetadata"))


class PageMessage:
    """The assistant's message on one page: the parts that it has uploaded, as chunks have changed them."""

    def __init__(self, uploaded: Iterable[Part] = ()) -> None:
        self._step_count = 0
        self._by_id: dict[str, Part] = {}
        self._step_ids: set[str] = set()
        """The ids of the parts in the latest step."""
        self._unkeyed: list[Part] = []
        """The texts and files in the latest step."""
        for part in uploaded:
            if part["type"] == "step-start":
                self._start_step()
            else:
                self.note(part)

    def _start_step(self) -> bytes:
        self._step_count += 1
        self._step_ids = set()
        self._unkeyed = []
        return chunk("start-step")

    def note(self, part: Part) -> None:
        """Note that the page has appended a part. Custom events don't count, since the history lacks them."""
        if part_id := _id_of(part):
            self._by_id[part_id] = part
            self._step_ids.add(part_id)
        elif part["type"] in _UNKEYED:
            self._unkeyed.append(part)

    def update(self, steps: list[list[Part]]) -> Iterator[bytes]:
        """Yield the chunks after which the page shows these steps."""
        for number, parts in enumerate(steps, 1):
            if number > self._step_count:
                yield self._start_step()
            if number == self._step_count:
                yield from self._update_latest(_visible(parts))
            else:
                yield from (self.put(self._unabridged(part)) for part in parts if _id_of(part) in self._by_id)

    def _update_latest(self, stored: list[Part]) -> Iterator[bytes]:
        parts = [self._unabridged(part) for part in stored]
        shown = _visible(self._unkeyed)
        wanted = [part for part in parts if not _id_of(part)]
        has_right_texts = len(shown) <= len(wanted) and all(map(_is_same, shown, wanted))
        types = {_id_of(part): part["type"] for part in parts}
        has_right_calls = all(types.get(key) == self._by_id[key]["type"] for key in self._step_ids)
        # The page shows something that the turn lacks, such as the text of a failed attempt.
        if not (has_right_texts and has_right_calls):
            self._by_id = {key: part for key, part in self._by_id.items() if key not in self._step_ids}
            self._step_ids = set()
            self._unkeyed = []
            shown = []
            for index, part in enumerate(parts):
                if part.get("output") == UNREAD_OUTPUT:  # the reset erases the only whole copy
                    parts[index] = stored[index]
            yield RESET
        for part in parts:
            if shown and not _id_of(part):  # the page has this part already
                del shown[0]
            else:
                yield self.put(part)

    def _unabridged(self, part: Part) -> Part:
        """Return a call with the page's version of what the history has abridged."""
        if "toolMetadata" not in part:
            return part
        own = self._by_id.get(part["toolCallId"], {})
        is_whole = bool(own) and "toolMetadata" not in own and ("output" in own) == ("output" in part)
        plain = {name: value for name, value in part.items() if name != "toolMetadata"}
        return plain | _pick(own, "input", "output") if is_whole else part

    def put(self, part: Part) -> bytes:
        """Return the chunks that append a part, or that update the one with its id."""
        kind = part["type"]
        part_id = _id_of(part)
        old = self._by_id.get(part_id)
        if old is None:
            self.note(part)
        else:
            self._by_id[part_id] = part
        if "toolCallId" in part:
            return b"".join(self._tool_chunks(part, old or {}))
        if "text" in part:
            text_id = f"whole-{self._step_count}-{len(self._unkeyed)}"
            delta = chunk(f"{kind}-delta", id=text_id, delta=part["text"])
            return text_start(part, text_id) + delta + chunk(f"{kind}-end", id=text_id)
        is_known_source = old is not None and "sourceId" in part  # the SDK would append it again, despite its id
        if part == old or is_known_source:
            return b""
        return chunk(kind, **part)

    def _tool_chunks(self, part: Part, old: Part) -> Iterator[bytes]:
        call = _pick(part, "toolCallId", "providerExecuted", "toolMetadata")
        state = part["state"]
        # For a call of an earlier step, this chunk would add a second part.
        if part["toolCallId"] in self._step_ids and old.get("input") != part["input"]:
            yield chunk(
                "tool-input-available", **call, toolName=part["type"].removeprefix("tool-"), input=part["input"]
            )
        elif _pick(old, "state", "output", "errorText") == _pick(part, "state", "output", "errorText"):
            return
        if state == "approval-requested" or (state == "output-denied" and "approval" not in old):
            yield chunk("tool-approval-request", **call, approvalId=part["approval"]["id"])
        if state.startswith("output-"):
            yield chunk(f"tool-{state}", **call, **_pick(part, "output", "errorText"))


def _id_of(part: Part) -> str:
    """Return a source's id, or that by which chunks can change a part, or an empty text."""
    return str(part.get("id" if part["type"] in _KEYED_DATA else "toolCallId", part.get("sourceId", "")))


def _visible(parts: list[Part]) -> list[Part]:
    """Return the parts except blank texts, which models stream before tool calls, and the history drops."""
    return [part for part in parts if "text" not in part or part["text"].strip()]


def _is_same(shown: Part, wanted: Part) -> bool:
    return shown["type"] == wanted["type"] and is_same_text(shown, wanted.get("text", ""))


def _pick(part: Part, *names: str) -> Part:
    return {name: part[name] for name in names if name in part}
