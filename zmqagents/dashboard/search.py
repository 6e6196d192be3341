"""Applies the filters of the page's lists to what a host has listed.

Only the dashboard knows what its viewers may see of a request, so it searches requests itself, in the form that they
are shown. It also repeats the filters that a host of release 0.13.0 ignores.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from zmqagents.admin.inspection import ClusterInspector
from zmqagents.runtime.api.reports import Inspection, ListRequest, MessageSummary, RequestSummary

MAX_PAGES = 10  # of a host, for one page of a list
MIN_ID_CHARS = 8  # of a search that may match part of a request's id; "41" would occur in many by chance


async def search(
    inspector: ClusterInspector, wanted: ListRequest, displayed: Callable[[RequestSummary], RequestSummary]
) -> Inspection:
    """Return a page of a list, with its requests as ``displayed`` makes them. Raises StoreError or ConfigError.

    ``wanted.agent`` is a prefix, or a whole agent or type in double quotes. The page may exceed ``wanted.limit``, since
    it has to end where a host's page does.
    """
    wanted = _unquoted(wanted)
    asked = replace(wanted, text="" if wanted.subject == "approvals" else wanted.text or wanted.id)
    messages: list[MessageSummary] = []
    requests: list[RequestSummary] = []
    scanned = 0
    pages = 0
    while True:
        pages += 1
        found = await inspector.list_page(asked)
        page = found.listing
        if page is None:
            return found
        messages += filter(wanted.selects, page.messages)
        shown = map(displayed, filter(wanted.selects, page.requests))
        requests += (request for request in shown if _contains(request, wanted.text))
        scanned += page.scanned
        count = len(messages) + len(requests)
        found.listing = replace(page, messages=messages, requests=requests, count=count, scanned=scanned)
        is_budget_spent = page.count < wanted.limit
        if page.next is None or count >= wanted.limit or is_budget_spent or pages == MAX_PAGES:
            return found
        asked = replace(asked, after=page.next)


def _unquoted(wanted: ListRequest) -> ListRequest:
    """Turn an agent or a type in quotes into an exact filter. No type begins with a quote."""
    if not wanted.agent.startswith('"'):
        return wanted
    name = wanted.agent[1:].removesuffix('"')
    if "/" in name:
        return replace(wanted, agent=name, is_exact=True)
    return replace(wanted, agent=f"{name}/")


def _contains(request: RequestSummary, text: str) -> bool:
    """Return whether the text is on the request's card, or names the request by an id."""
    wanted = _folded(text)
    source = f"{request.agent} {request.job or ''}"
    on_card = [request.text, request.tool, request.arguments, request.note, source, request.user, request.approvers]
    if any(wanted in _folded(shown) for shown in on_card if shown):
        return True
    ids = [_folded(known) for known in (request.id, request.id_in_conversation) if known]
    if len(wanted) < MIN_ID_CHARS:
        return wanted in ids
    return any(wanted in known for known in ids)


def _folded(text: str) -> str:
    """Return the text without case and layout, since a field has no line breaks."""
    return " ".join(text.split()).casefold()
