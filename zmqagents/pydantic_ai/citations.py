"""Finds the sources in a run's messages: the citations of its texts, and its tools' source chunks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from pydantic import BaseModel
from pydantic_ai.messages import ModelMessage, TextPart, ToolReturnPart

from zmqagents.conversations import Citation
from zmqagents.conversations.citations import citation_of

READS_CITATIONS = hasattr(TextPart, "citations")  # version 2.54 drops those of a model


def citations_in(messages: Sequence[ModelMessage]) -> Iterator[Citation]:
    """Yield the sources of the accepted texts, and those that tools have returned for the page."""
    for message, reply in zip_longest(messages, messages[1:]):
        for part in message.parts:
            if isinstance(part, ToolReturnPart):
                yield from _source_chunks_in(part)
            elif isinstance(part, TextPart) and not (reply and _rejects_text(reply)):
                yield from _sources_of(part)


def _sources_of(part: TextPart) -> Iterator[Citation]:
    for citation in getattr(part, "citations", None) or ():  # earlier versions have none
        yield from (citation_of(vars(source)) for source in citation.sources)
    # Pydantic AI doesn't translate Anthropic's citation of a search result.
    for raw in (part.provider_details or {}).get("citations") or ():
        if isinstance(raw, dict) and raw.get("type") == "search_result_location":
            yield citation_of(raw)


def _rejects_text(reply: ModelMessage) -> bool:
    return any(part.part_kind.startswith("retry-") and not getattr(part, "tool_name", None) for part in reply.parts)


def _source_chunks_in(part: ToolReturnPart) -> Iterator[Citation]:
    """Yield a tool's source chunks. A dictionary counts only as metadata, since a result may be anybody's JSON."""
    given = part.metadata if isinstance(part.metadata, BaseModel | dict | list | tuple) else part.content
    for item in given if isinstance(given, list | tuple) else [given]:
        if isinstance(item, BaseModel) or (isinstance(item, dict) and given is part.metadata):
            chunk = item if isinstance(item, dict) else vars(item)
            if chunk.get("type") in ("source-url", "source-document"):
                yield citation_of(chunk)
