"""The texts of failed tools, which name hosts, paths and passwords, and so must not reach an HTTP client.

Frameworks copy them into responses and into other tools' results: AgentChat's tool call summary does, also that of an
agent which is used as a tool. Only the worker sees every failure, so it notes beside each part and response which of
these texts it contains. Python callers ignore that note, and the HTTP server applies it with ``masked``.

*Rejected:* replacing the text in the tool's result. The model would see something other than it does unhosted.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

MASK = "the tool has failed"
NOTE = "tool_errors"
"""The member of a dumped response that lists the texts in it."""
MIN_DISTINCT_CHARS = 12  # a shorter text, such as "not found" or "7", also occurs by chance


class ToolErrors:
    """The error texts of the tools in one attempt at a turn."""

    def __init__(self) -> None:
        self._texts: set[str] = set()

    def add(self, result: Any) -> None:
        """Note the result of a failed tool: a text, or a list of content blocks with texts."""
        for block in result if isinstance(result, list) else [result]:
            text = block.get("text") if isinstance(block, dict) else block
            if isinstance(text, str) and (text := text.strip()):
                escaped = (repr(text), json.dumps(text), json.dumps(text, ensure_ascii=False))
                self._texts.update([text], (quoted[1:-1] for quoted in escaped))

    def within(self, data: Any) -> list[str]:
        """Return the noted texts that this JSON data contains."""
        if not self._texts:
            return []
        strings = list(_strings(data))
        return sorted(text for text in self._texts if any(text in string for string in strings))

    def noted(self, response: dict[str, Any]) -> dict[str, Any]:
        """Return a dumped response with a note of the error texts that it contains, if any."""
        found = self.within([response.get("text"), response.get("output"), response.get("messages")])
        return {**response, NOTE: found} if found else response


def masked(data: Any, texts: Sequence[str]) -> Any:
    """Return JSON data with these texts replaced by ``MASK``."""
    if not texts:
        return data
    if isinstance(data, dict):
        return {key: masked(value, texts) for key, value in data.items()}
    if isinstance(data, list):
        return [masked(value, texts) for value in data]
    if not isinstance(data, str):
        return data
    for text in sorted(texts, key=len, reverse=True):  # one may contain another
        if len(text) >= MIN_DISTINCT_CHARS:
            data = data.replace(text, MASK)
        else:  # only as a line of its own, or after a label
            data = re.sub(rf"(?:^|(?<=: )){re.escape(text)}$", MASK, data, flags=re.MULTILINE)
    return data


def _strings(data: Any) -> Iterator[str]:
    if isinstance(data, str):
        yield data
    elif isinstance(data, dict | list):
        for value in data.values() if isinstance(data, dict) else data:
            yield from _strings(value)
