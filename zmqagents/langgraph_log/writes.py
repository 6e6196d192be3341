"""Decodes the writes of LangGraph's nodes from a turn's journal, for display.

A node's step has no result: its writes are in the turn's log, as ``entries.py`` describes. They are decoded as plain
data, so no stored class is imported, and encrypted values stay unreadable.
"""

from __future__ import annotations

import base64
import io
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Any

import msgpack
from pydantic_core import to_json

from zmqagents.langgraph_log.entries import pieces_of
from zmqagents.runtime.api.records import Payload
from zmqagents.runtime.api.serialization import content_types, json_text

EARLIER_ITEMS = "(earlier items)"
UNREADABLE = "(not shown: it includes a file or an earlier turn's value, or has a custom serializer)"

_ROUTING_CHANNELS = ("branch:", "join:", "__no_writes__", "__resume__")
_CHANNEL_LABELS = {"__return__": "(returned)", "__pregel_tasks": "(sent)"}
_ARRAY_HEADERS = (*range(0x90, 0xA0), 0xDC, 0xDD)


class _Value:
    """A stored value, linked to the earlier ones that it refers to."""

    def __init__(self, stored: Any, known: Mapping[str, _Value]) -> None:
        self.kind, *self.pieces = pieces_of(stored)
        keys = {piece[0] for piece in self.pieces if isinstance(piece, list)}
        # They are looked up now, since a node that runs again reuses the keys of its writes.
        self.sources = {key: known[key] for key in keys if key in known and known[key].is_complete}
        self.is_complete: bool = len(self.sources) == len(keys)
        self.slices: list[memoryview] | None = None
        """The content, once it was needed. Each step's version of a large value shares the bytes of the one before."""

    def joined(self, pieces: list[Any]) -> bytes:
        """Join some of its pieces into bytes. Raises KeyError for a reference to a value that the journal lacks."""
        waiting = list(self.sources.values())
        while waiting:  # the chain of references is as long as the turn, so recursion would fail
            value = waiting.pop()
            if unread := [source for source in value.sources.values() if source.slices is None]:
                waiting += [value, *unread]
            elif value.slices is None:
                value.slices = value.slices_of(value.pieces)
        return b"".join(self.slices_of(pieces))

    def slices_of(self, pieces: list[Any]) -> list[memoryview]:
        """Return the content of some of its pieces. The sources must have their ``slices``."""
        slices = []
        for piece in pieces:
            if isinstance(piece, str):
                slices.append(memoryview(base64.b64decode(piece)))
            else:
                slices += _part_of(self.sources[piece[0]].slices or [], piece[1])
        return slices


class GraphWrites:
    """The writes in one job's notes. Only those that are asked for are decoded."""

    def __init__(self, notes: Iterable[bytes]) -> None:
        self._writes: dict[str, list[tuple[str, _Value]]] = {}
        """The channels and stored values of each step, by its name."""
        self._values: dict[str, _Value] = {}
        """The stored values that others can refer to, by key."""
        self._runs: Counter[tuple[str, int]] = Counter()
        for note in map(json_text.decode, notes):
            match note:
                case {"entry": {"place": _, "record": {"id": checkpoint, "values": values}}}:
                    self._keep({f"{checkpoint} {channel}": value for channel, value in values.items()})
                case {"entry": {"place": _, "record": {"writes": writes}} as entry, "revision": revision}:
                    stored = self._keep({f"{write['task']} {write['index']}": write["value"] for write in writes})
                    channels = [write["channel"] for write in writes]
                    self._add(entry.get("task", ""), revision, list(zip(channels, stored, strict=True)))
                case {"entry": {"task": task, "memo": [_, "calls", {"output": output}]}, "revision": revision}:
                    self._add(task, revision, [("__return__", _Value(output, {}))])

    def _keep(self, stored: Mapping[str, Any]) -> Iterable[_Value]:
        values = {key: _Value(value, self._values) for key, value in stored.items()}
        self._values |= values
        return values.values()

    def _add(self, task: str, revision: int, writes: list[tuple[str, _Value]]) -> None:
        # A finished node runs again, as a numbered step, if the next one couldn't parse its model's answer.
        self._runs[task, revision] += 1
        run = self._runs[task, revision]
        self._writes[f"{task} @{revision}" if run == 1 else f"{task} #{run} @{revision}"] = writes

    def of(self, step: str) -> Payload | None:
        """Return a JSON object with the value of each state key that a step has written; None if it is no node."""
        if step not in self._writes:
            return None
        written: dict[str, list[Any]] = {}
        for channel, value in self._writes[step]:
            if not channel.startswith(_ROUTING_CHANNELS):
                written.setdefault(_CHANNEL_LABELS.get(channel, channel), []).append(_decode(channel, value))
        values = {channel: items if len(items) > 1 else items[0] for channel, items in written.items()}
        return "", content_types.JSON, to_json(values, bytes_mode="base64", inf_nan_mode="strings", fallback=str)


def _decode(channel: str, value: _Value) -> Any:
    try:
        match value.kind, value.pieces:
            case "null", _:
                return None
            # A subgraph writes the whole list of messages, whose start may be in no note of this turn.
            case "msgpack", [str(head), [key, int()], *added] if key.endswith(f" {channel}") and _starts_list(head):
                return [EARLIER_ITEMS, *_unpack(value.joined(added))]
            case "msgpack", pieces:
                return _unpack(value.joined(pieces))[0]
    except LookupError, TypeError, ValueError, RecursionError:
        pass
    return UNREADABLE


def _part_of(slices: list[memoryview], where: int | list[int]) -> list[memoryview]:
    """Return the slices of the bytes that a reference with this offset or range stands for."""
    ends = list(accumulate(map(len, slices)))
    start, stop = (where, ends[-1]) if isinstance(where, int) else where
    first, last = bisect_left(ends, start + 1), bisect_left(ends, stop)
    part = slices[first : last + 1]
    part[-1] = part[-1][: stop - ends[last] + len(slices[last])]
    part[0] = part[0][start - ends[first] + len(slices[first]) :]
    return part


def _starts_list(head: str) -> bool:
    """Return whether this is only a list's header, and the few bytes of its first item that a reference leaves out."""
    content = base64.b64decode(head)
    return content[0] in _ARRAY_HEADERS and len(content) <= 9


def _unpack(content: bytes) -> list[Any]:
    return list(msgpack.Unpacker(io.BytesIO(content), ext_hook=_fields_of, strict_map_key=False))


def _fields_of(_code: int, content: bytes) -> Any:
    """Return the data of an object, which LangGraph stores as its module, its class and its constructor's arguments."""
    match _unpack(content)[0]:
        case [_, "SecretStr" | "SecretBytes" | "Secret", *_]:
            return "**********"
        case [str(module), _, dict(fields), *_] if module.startswith("langchain_core.messages"):
            return {name: value for name, value in fields.items() if value}  # most of a message's fields are empty
        case [str(), str(), arguments, *_]:
            return arguments
        case other:
            return other
