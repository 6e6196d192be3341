"""Reduces a failed job to the few lines that its developer needs first. A framework's traceback has hundreds."""

from __future__ import annotations

import re
from typing import NamedTuple

from zmqagents._text import abridged
from zmqagents.runtime.inspection.reports import MAX_CODE_CHARS, JobDetails
from zmqagents.runtime.telemetry.watchdog import is_library_file

MAX_FRAMES = 3

# Inside an exception group, each line has a margin of bars.
_FRAME = re.compile(
    r'^(?P<margin>[ |]*)  File "(?P<file>[^"\n]+)", line (?P<line>\d+), in (?P<function>.+)'
    r"(?:\n(?P=margin)    (?P<code>\S.*))?",
    re.MULTILINE,
)
# The traceback may come from another machine or environment than the reader's.
_INSTALLED = re.compile(r"[/\\](?:site|dist)-packages[/\\]|[/\\]lib[/\\]python3|^<frozen ")


class _Frame(NamedTuple):
    file: str
    line: str
    function: str
    code: str | None


def cause_of(job: JobDetails) -> str:
    """Describe a job's failure: the exception, the step that raised it, and the application's innermost frames."""
    error = job.last_error or "no error was recorded"
    lines = [error]
    # Other failed steps were handled, and don't explain the job's end.
    steps = [row for row in job.timeline if row.kind == "step"]
    reset = [row for row in steps if row.status == "failed, released"]
    unstored = [row for row in steps if row.is_unstored]
    raised = [row for row in (*reset, *unstored) if row.detail[-40:] in error]
    if raised or reset:
        lines.append(f"in step {(raised or reset)[-1].name}")
    frames = [_Frame(*found.group(*_Frame._fields)) for found in _FRAME.finditer(job.traceback or "")]
    own = [frame for frame in frames if not (is_library_file(frame.file) or _INSTALLED.search(frame.file))]
    for frame in list(dict.fromkeys(own))[-MAX_FRAMES:] or frames[-1:]:
        lines.append(f"{frame.file}:{frame.line} in {frame.function}")
        if frame.code:
            lines.append(f"  {abridged(frame.code, MAX_CODE_CHARS)}")
    return "\n".join(lines)
