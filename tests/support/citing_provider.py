"""Adds sources to the texts of a ``StrictProvider``, in each API's own form. Each cites one page twice."""

URL, TITLE, FILE = "https://shop.example/returns", "Returns", "terms.pdf"
RESULT_URL, RESULT_TITLE = "https://shop.example/faq", "FAQ"

_PAGES = [
    {"url": url, "title": title, "start_index": 0, "end_index": 3}
    for url, title in [(URL, TITLE), (URL, TITLE), (RESULT_URL, RESULT_TITLE)]
]
_COMPLETIONS = [{"type": "url_citation", "url_citation": page} for page in _PAGES]
_RESPONSES = [
    {"type": "file_citation", "file_id": "file-1", "filename": FILE, "index": 3},
    *({"type": "url_citation", **page} for page in _PAGES),
]
_WEB_PAGE = {"type": "web_search_result_location", "url": URL, "title": TITLE, "encrypted_index": "x"}
_MESSAGES = [
    {"type": "page_location", "cited_text": "a", "document_title": FILE}
    | {"document_index": 0, "start_page_number": 1, "end_page_number": 2},
    _WEB_PAGE | {"cited_text": "b"},
    _WEB_PAGE | {"cited_text": "c"},
    {"type": "search_result_location", "cited_text": "d", "source": RESULT_URL, "title": RESULT_TITLE}
    | {"search_result_index": 0, "start_block_index": 0, "end_block_index": 1},
]


async def with_citations(events, whole):
    """Yield a stream's events with those of its citations, and add them to the whole response too."""
    async for event in events:
        if event.get("type") == "response.output_item.done" and event["item"]["type"] == "message":
            event["item"]["content"][0]["annotations"] = _RESPONSES
            place = {"item_id": event["item"]["id"], "output_index": event["output_index"], "content_index": 0}
            place["sequence_number"] = 0
            for index, note in enumerate(_RESPONSES):
                yield {
                    "type": "response.output_text.annotation.added",
                    "annotation": note,
                    "annotation_index": index,
                    **place,
                }
            yield {
                "type": "response.output_text.done",
                "text": event["item"]["content"][0]["text"],
                "logprobs": [],
                **place,
            }
        elif event.get("type") == "content_block_delta" and event["index"] == 0:
            for note in _MESSAGES:
                yield event | {"delta": {"type": "citations_delta", "citation": note}}
        elif event.get("choices") and event["choices"][0]["finish_reason"]:
            yield event | {"choices": [{"index": 0, "delta": {"annotations": _COMPLETIONS}, "finish_reason": None}]}
        yield event
    if "choices" in whole:
        whole["choices"][0]["message"]["annotations"] = _COMPLETIONS
    elif "content" in whole:
        whole["content"][0]["citations"] = _MESSAGES
