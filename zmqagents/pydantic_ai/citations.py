"""Finds the sources in a run's messages, in the two places where Pydantic AI's own UI adapter looks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from pydantic import BaseModel
from pydantic_ai.messages import ModelMessage, ToolReturnPart

from zmqagents.conversations import Citation
from zmqagents.conversations.citations import citation_of


def citations_in(messages: Sequence[ModelMessage]) -> Iterator[Citation]:
    """Yield the sources of the accepted texts, and those that tools have returned for the page."""
    for message, reply in zip_longest(messages, messages[1:]):
        for part in message.parts:
            if isinstance(part, ToolReturnPart):
                yield from _source_chunks_in(part)
            elif (citations := getattr(part, "citations", None)) and not (reply and _rejects_text(reply)):
                sources = (vars(source) for citation in citations for source in citation.sources)
                # The id of an Anthropic search result is its source, which may be a URL.
                yield from (citation_of({"source": source.get("document_id"), **source}) for source in sources)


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
