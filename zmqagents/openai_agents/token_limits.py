"""Reads the ``finish_reason`` of Chat Completions, which the SDK's responses and events omit.

*Rejected:* comparing the usage with ``max_tokens``, which misses a server's own limit.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any, Self

from agents import OpenAIChatCompletionsModel

from zmqagents.runtime.api.agents import patch


@dataclass
class Finish:
    """How a model call has ended."""

    reason: str | None = None

    def read(self, completion: Any) -> None:
        """Take the reason of the first choice, which is the SDK's answer, from a completion or one of its chunks."""
        # The client doesn't validate, so a provider's response may lack any field.
        for choice in getattr(completion, "choices", None) or ():
            if not getattr(choice, "index", 0):
                self.reason = getattr(choice, "finish_reason", None) or self.reason


current_finish: ContextVar[Finish | None] = ContextVar("zmqagents_finish", default=None)
"""Receives the reason of the current model call; None outside a turn."""


def watch_finish_reasons() -> None:
    """Wrap the method that sees a provider's choices, unless it is wrapped already."""
    patch(OpenAIChatCompletionsModel, "_fetch_response", _watching)


def _watching(fetch: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(fetch)
    async def fetch_and_watch(*positional: Any, **named: Any) -> Any:
        fetched = await fetch(*positional, **named)
        finish = current_finish.get()
        if finish is None:
            return fetched
        if isinstance(fetched, tuple):
            response, stream = fetched
            return response, _WatchedStream(stream, finish)
        finish.read(fetched)
        return fetched

    return fetch_and_watch


class _WatchedStream:
    """Passes for the client's stream, which the SDK also closes, and asks for its request's id."""

    def __init__(self, stream: Any, finish: Finish) -> None:
        self._stream = stream
        self._chunks = aiter(stream)
        self._finish = finish

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def __aenter__(self) -> Self:  # for a subclass of the model that reads the stream itself
        await self._stream.__aenter__()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._stream.__aexit__(*exception)

    def __aiter__(self) -> _WatchedStream:
        return self

    async def __anext__(self) -> Any:
        chunk = await anext(self._chunks)
        self._finish.read(chunk)
        return chunk
