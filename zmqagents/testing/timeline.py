"""The record of one run of a crash test, and the report of its failure."""

from __future__ import annotations

import linecache
import os
import re
import textwrap
from collections.abc import Iterable, Sequence
from datetime import timedelta
from pathlib import Path
from types import FrameType

from zmqagents._text import common_prefix_length
from zmqagents.runtime.api.monitoring import is_library_file
from zmqagents.state.clock import SkippedTime
from zmqagents.testing.outcomes import Difference, masked

MAX_DIFFERENCES = 5
_SAMPLING = (
    "Only the wording differs. A model's sampling does that even without a crash: pass check= to assert on effects"
    " instead of words, or use a scripted model. If no model has written this text, read on."
)
HELD_LOCKS = (
    "A killed worker keeps its locks, also in an SQL database. In setup, close the previous worker's connections, and"
    " create new locks and connection pools."
)
_EFFECT_PATH = re.compile(r"effects\[([^]]*)]")


class Timeline:
    """The writes, effects and faults of a run, in order."""

    def __init__(self, skipped: SkippedTime) -> None:
        self._skipped = skipped
        self._noted_us = 0
        self._lines: list[str] = []

    def add(self, label: str, text: str, sources: Sequence[str] = ()) -> None:
        """Append an event with the application's lines, after the time that was skipped since the last event."""
        skipped_s = round((self._skipped.total_us - self._noted_us) / 1e6)
        if skipped_s and label != "warning":  # warnings are listed last, whenever they arose
            # A jump lacks the real time that the run has taken, which would turn two days into "1 day, 23:59:59".
            skipped = timedelta(seconds=skipped_s if skipped_s < 600 else round(skipped_s / 60) * 60)
            self._lines.append(f"  {'...':8} {str(skipped).removesuffix(', 0:00:00')} later")
        self._noted_us = self._skipped.total_us
        text = re.sub(r"\b([0-9a-f]{8})[0-9a-f-]{24,}", r"\1...", text)  # shortens random ids
        self._lines += [f"  {label:8} {text}", *(f"{'':11}{line}" for line in sources)]

    def __str__(self) -> str:
        return "\n".join(self._lines)


def source_lines(frames: Iterable[tuple[FrameType, int]]) -> list[str]:
    """Return the file, line number and source of each frame that belongs to the application."""
    sites = dict.fromkeys((frame.f_code.co_filename, line) for frame, line in frames)
    return [
        f"  {file.removeprefix(f'{Path.cwd()}{os.sep}')}:{line}: {linecache.getline(file, line).strip()}"
        for file, line in sites
        if not is_library_file(file) and not file.startswith("<")
    ]


def describe(differences: Sequence[Difference]) -> str:
    """Return the first few differences, each with both of its values."""
    lines = []
    for path, expected, actual in differences[:MAX_DIFFERENCES]:
        if (name := _EFFECT_PATH.fullmatch(path)) is not None:
            lines.append(f"effect {name[1]} happened {times(len(actual))} instead of {times(len(expected))}")
        else:
            lines += [f"{path} differs", *_contrast(expected, actual)]
    if len(differences) > MAX_DIFFERENCES:
        lines.append(f"and {len(differences) - MAX_DIFFERENCES} more")
    return "\n".join(lines)


def times(count: int) -> str:
    """Return a count as an adverb, such as "twice"."""
    return {1: "once", 2: "twice"}.get(count, f"{count} times")


def _contrast(*values: object) -> list[str]:
    """Return a line for the expected value and one for the actual. Long ones start shortly before they diverge."""
    texts = ["(missing)" if value is ... else repr(value) for value in values]
    start = max(common_prefix_length(texts) - 60, 0)
    expected, actual = ("..." * (start > 0) + text[start:][:200] + "..." * (len(text) > start + 200) for text in texts)
    return [f"  undisturbed: {expected}", f"  this run:    {actual}"]


def _is_wording(difference: Difference) -> bool:
    """Return whether a model's choice of words could explain a difference in the result or a state."""
    path, expected, actual = difference
    is_text = isinstance(expected, str) and isinstance(actual, str) and masked(expected) != masked(actual)
    return path.startswith(("result", "states")) and (is_text or path.endswith("_tokens']"))


def advice_for(differences: Sequence[Difference]) -> str:
    """Return a list of the usual causes of the first difference."""
    path, expected, actual = differences[0]
    if _EFFECT_PATH.fullmatch(path) and len(actual) > len(expected) > 0:
        causes = [
            (
                "The idempotency key is missing, or differs in the next attempt. Build it from ctx.message_id, or in a"
                " tool use tool_call_key()."
            ),
            "Code outside steps runs again. Put effects, calls to agents, timestamps and random values into steps.",
            (
                "The service has no idempotency keys, as with mail. Mark a tool with @at_most_once. If a repeat with"
                " equal details does no harm, pass may_repeat=True to effect()."
            ),
        ]
    else:
        causes = [
            "A job reads data, draws a value or calls an agent outside a step, so its replay does that again.",
            (
                "A step, a tool, or the handler of a reminder or event is cut off and starts over. It may mistake its"
                " own partial work for finished work, or apply it twice."
            ),
            "Data was only in memory. Return it from save_state, or from the step that computes it.",
        ]
        causes += [HELD_LOCKS] if path.startswith("failures") else []
    lines = ["Common causes:", *(f"- {cause}" for cause in causes)]
    if all(map(_is_wording, differences)):
        return "\n".join([_SAMPLING, *lines])
    return "\n".join([*lines, "If both outcomes are correct, pass check= or ignore=."])


def report(problem: str, timeline: Timeline, advice: str, schedule: Sequence[str]) -> str:
    """Return the text of a failed crash test."""
    title = "The earliest failing run:" if schedule else "This run had no crash:"
    repeat = f"Repeat this run with only={' '.join(schedule)!r}" if schedule else ""
    wrapped = "\n".join(textwrap.fill(line, 100, subsequent_indent="  ") for line in advice.splitlines())
    return "\n\n".join(filter(None, [problem, title, str(timeline), wrapped, repeat]))
