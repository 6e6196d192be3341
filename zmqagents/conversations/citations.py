"""Decides which sources a response lists.

An adapter reads them at the end of its run, from the messages that its framework has accepted, and sets
``TurnContext.cited``. A replay rebuilds those messages, so no step stores citations.

*Rejected:* a streamed part for each citation. A guardrail or a retry may still withdraw its text.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.messages import Citation, TurnResponse


def citation_of(annotation: Mapping[str, Any]) -> Citation:
    """Return the source in a text's annotation. Frameworks pass on OpenAI's and Anthropic's names for its members."""
    title = annotation.get("title") or annotation.get("document_title") or annotation.get("filename")
    return Citation(title or "", annotation.get("url") or annotation.get("source"))


def listed_citations(turn: TurnContext, response: TurnResponse, *, is_enabled: bool) -> tuple[Citation, ...]:
    """Return the citations that the application has put into a response, and with the host's option the agent's too."""
    if is_enabled and turn.cited is None and response.text and not response.citations:
        turn.warn_once(
            "unread citations",
            "citations=True can't find the sources of this agent's responses: return them in"
            " TurnResponse(citations=...), which needs no option, or upgrade an old Pydantic AI",
            name="citations-unreadable",
        )
    cited = _distinct(turn.cited or ())
    if cited and not is_enabled:
        turn.warn_once(
            "withheld citations",
            "an answer had citations, which callers don't get: if they may see the sources' titles and URLs, pass"
            " citations=True to host()",
            name="citations-withheld",
        )
    return _distinct([*response.citations, *(cited if is_enabled else ())])


def _distinct(citations: Iterable[Citation]) -> tuple[Citation, ...]:
    """Return each web page once by its URL, and each other source by its title. One with neither is left out."""
    found: dict[str | Citation, Citation] = {}
    for given in citations:
        if not isinstance(given, Citation):
            raise TypeError(f"the response's citations include {given!r:.80}: write Citation(title, url)")
        url = str(given.url).strip()
        is_web = url.lower().startswith(("http://", "https://"))
        citation = Citation(str(given.title or "").strip(), url if is_web else None)
        key = citation.url or citation
        if key not in found or not found[key].title:  # a later mention may have the title
            found[key] = citation
    return tuple(citation for citation in found.values() if citation.title or citation.url)
