"""Adds the parts of a running turn to a thread, and lets a protocol write an event for each change."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import assert_never

from zmqagents.conversations import CustomEvent, ReasoningDelta, TextDelta, ToolCall, ToolResult
from zmqagents.conversations.messages import TurnPart
from zmqagents.http.jobs import follow
from zmqagents.http.threads.thread import Card, Text, Thread
from zmqagents.http.turns import part_of
from zmqagents.runtime.api.jobs import Job, JobPart, JobStatus


class ThreadStream[ThreadT: Thread](ABC):
    """The base of a protocol's stream. It divides deltas into messages in the same way as the history does."""

    def __init__(self, thread: ThreadT) -> None:
        self._thread = thread
        self._open: dict[str, Text] = {}
        """The messages that are being streamed, by speaker."""
        self._marking_sources: set[str] = set()
        """The sources that mark where their messages begin, and so can speak at the same time."""

    @abstractmethod
    async def _begin_turn(self, job: Job) -> bytes:
        """Set the client to where it is before this turn's response, which retracts an earlier attempt."""

    @abstractmethod
    def _start_events(self, text: Text) -> bytes:
        """Return the events that begin a text."""

    @abstractmethod
    def _delta_event(self, text: Text, delta: str) -> bytes:
        """Return the event that continues a text."""

    @abstractmethod
    def _end_events(self, text: Text) -> bytes:
        """Return the events that end a text."""

    @abstractmethod
    def _call_events(self, card: Card) -> bytes:
        """Return the events of a tool call, which the client may have already."""

    @abstractmethod
    def _result_event(self, card: Card) -> bytes:
        """Return the event with a tool's result."""

    @abstractmethod
    def _custom_event(self, event: CustomEvent) -> bytes:
        """Return the event for a value that the agent's own code has streamed."""

    async def _turn_events(self, job: Job) -> AsyncGenerator[bytes]:
        """Yield a turn's events until its job has ended in any way."""
        yield await self._begin_turn(job)
        async with aclosing(follow(job)) as items:
            async for item in items:
                if not isinstance(item, JobStatus):
                    yield b"".join([await self._events_of(job, part) for part in item])

    async def _events_of(self, job: Job, sent: JobPart) -> bytes:
        retraction = await self._begin_turn(job) if sent.restarted else b""
        part = part_of(sent.message)
        return retraction if part is None else retraction + self._part_events(part)

    def _part_events(self, part: TurnPart) -> bytes:
        if isinstance(part, (TextDelta, ReasoningDelta)):
            return self._text_events(part)
        if isinstance(part, CustomEvent):
            return self._custom_event(part)
        if isinstance(part, ToolCall):
            return self._end_text(self._speaker_of(part)) + self._call_events(self._thread.add_call(part))
        if isinstance(part, ToolResult):
            card = self._thread.add_result(part)
            return b"" if card is None else self._end_text(self._speaker_of(part)) + self._result_event(card)
        assert_never(part)

    def _speaker_of(self, part: TurnPart) -> str:
        """Return a part's speaker. As in the history, all sources that don't mark their messages count as one."""
        return part.source if part.source in self._marking_sources else ""

    def _text_events(self, part: TextDelta | ReasoningDelta) -> bytes:
        if not part.text:
            self._marking_sources.add(part.source)
            return self._end_text(part.source) if part.source else b""
        kind = "text" if isinstance(part, TextDelta) else "reasoning"
        speaker = self._speaker_of(part)
        text, events = self._open.get(speaker), b""
        if text is None or (text.kind, text.source) != (kind, part.source):
            events = self._end_text(speaker)
            text = self._open[speaker] = self._thread.add_text(kind, part.source)
            events += self._start_events(text)
        text.pieces.append(part.text)
        return events + self._delta_event(text, part.text)

    def _end_text(self, speaker: str) -> bytes:
        """End this speaker's message, and that of the sources which take turns."""
        return b"".join(map(self._end_events, filter(None, [self._open.pop("", None), self._open.pop(speaker, None)])))

    def _end_texts(self) -> bytes:
        return b"".join(map(self._end_text, list(self._open)))
