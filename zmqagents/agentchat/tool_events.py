"""The stored form of the events that a tool streams, such as those of an agent inside it.

Adjacent chunks of a model's text are stored as one event with their lengths, and a replay cuts it again: a team's
termination conditions see each chunk.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, groupby, pairwise
from typing import Any

from autogen_agentchat.messages import ModelClientStreamingChunkEvent as Chunk

from zmqagents.agentchat.wire import read, write

_GIVEN_FIELDS = {"content", "source", "full_message_id"}
"""The fields that AgentChat sets in a chunk. Its id and time are generated, in a replayed model call too."""
_SURROGATE = re.compile("[\ud800-\udfff]")  # JSON can hold half of a pair, but not both halves side by side


def dump_events(events: Sequence[Any]) -> dict[str, Any]:
    """Return the members that these events add to the tool's record."""
    written: list[list[str]] = []
    lengths: dict[str, list[int]] = {}
    for origin, group in groupby(events, _origin_of):
        if origin is None:
            written += (list(write(event)) for event in group)
            continue
        texts = [chunk.content for chunk in group]
        lengths[str(len(written))] = list(map(len, texts))
        written.append(list(write(_chunk("".join(texts), *origin))))
    return {name: value for name, value in {"events": written, "chunk_lengths": lengths}.items() if value}


def load_events(record: Mapping[str, Any]) -> Iterator[Any]:
    """Yield the events in a tool's record."""
    for index, event in enumerate(map(read, record.get("events", ()))):
        lengths = record.get("chunk_lengths", {}).get(str(index))
        if lengths is None:
            yield event
            continue
        for start, end in pairwise([0, *accumulate(lengths)]):
            yield _chunk(event.content[start:end], event.source, event.full_message_id)


def _origin_of(event: Any) -> tuple[str, str | None] | None:
    """Return the source and the message of a chunk; None for an event that is stored as it is."""
    is_plain_chunk = type(event) is Chunk and event.model_fields_set <= _GIVEN_FIELDS and not event.metadata
    if not is_plain_chunk or _SURROGATE.search(event.content):
        return None
    return event.source, event.full_message_id


def _chunk(text: str, source: str, message_id: str | None) -> Chunk:
    return Chunk(content=text, source=source, full_message_id=message_id)
