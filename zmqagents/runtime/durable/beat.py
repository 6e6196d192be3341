"""Lets the tokens of many jobs leave together.

A token that travels alone wakes two threads in each of two processes, which costs more than all the work on it. So
while many jobs stream text, their tokens leave on a common *beat*, and share a frame to each peer. A timer for each
stream would delay them as much, but would still wake the processes once for each stream.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context
from typing import TypeAlias

FEW_STREAMS = 7  # up to this many have too few tokens to share frames, so they never wait
BEAT_PER_STREAM_S = 0.0025
MAX_BEAT_S = 0.05  # text that grows twenty times a second looks fluent
IDLE_S = 0.25  # without a token, after which a stream no longer counts, and its next token is a first one

Stream: TypeAlias = Callable[[], None]
"""A stream is represented by the function that wakes its readers."""


class Beat:
    """Counts a runtime's active streams of text, and wakes their readers with one timer."""

    def __init__(self) -> None:
        self.last_sender = 0
        """The ``id`` of the buffer whose job has last sent a part in a step."""
        self._active: OrderedDict[Stream, float] = OrderedDict()
        """The time of each stream's latest token, oldest first."""
        self._waiting: dict[Stream, None] = {}
        self._is_scheduled = False

    def defer(self, stream: Stream) -> bool:
        """Note that a stream has a token for its readers. Return whether the next beat will wake them."""
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        while self._active and next(iter(self._active.values())) < now_s - IDLE_S:
            self._active.popitem(last=False)
        is_first_token = self._active.pop(stream, None) is None
        self._active[stream] = now_s
        if is_first_token or len(self._active) <= FEW_STREAMS:
            return False
        self._waiting[stream] = None
        if not self._is_scheduled:
            self._is_scheduled = True
            delay_s = min(len(self._active) * BEAT_PER_STREAM_S, MAX_BEAT_S)
            loop.call_later(delay_s, self._wake_all, context=Context())  # it is none of the calling job's own timers
        return True

    def cancel(self, stream: Stream) -> None:
        """Take a stream off the next beat, since its readers have been woken."""
        self._waiting.pop(stream, None)

    def end_text(self, stream: Stream) -> None:
        """Stop counting a stream until its next token, which won't wait for a beat."""
        self._active.pop(stream, None)

    def _wake_all(self) -> None:
        self._is_scheduled = False
        waiting, self._waiting = self._waiting, {}
        for wake_readers in waiting:
            wake_readers()
