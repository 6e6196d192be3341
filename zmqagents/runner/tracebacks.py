"""Shortens the tracebacks that ``zmqagents dev`` logs: a framework's frames would hide the developer's."""

from __future__ import annotations

import logging
import re
from itertools import groupby

from zmqagents.runtime.api.monitoring import is_library_file

# In an exception group or a remote traceback, each line has a margin of bars.
_FRAME = r'(?P<margin>[ |]*)  File "(?P<file>[^"\n]+)", line .*\n(?:(?P=margin)  (?:  |\[Previous line).*\n)*'
_STACK = re.compile(f"^(?:{_FRAME})+", re.MULTILINE)


def fold_logged_tracebacks() -> None:
    """Apply ``folded`` to what the handlers of the root logger print."""
    for handler in logging.root.handlers:
        handler.addFilter(_fold)


def _fold(record: logging.LogRecord) -> bool:
    if record.exc_text:
        record.exc_text = folded(record.exc_text)
    return True


def folded(traceback: str) -> str:
    """Replace each run of library frames in a traceback with one line. The frame that has raised stays."""
    return _STACK.sub(lambda stack: _folded_stack(stack[0]), traceback)


def _folded_stack(stack: str) -> str:
    *callers, innermost = re.finditer(_FRAME, stack)
    lines = []
    for is_library, group in groupby(callers, key=lambda frame: is_library_file(frame["file"])):
        frames = list(group)
        if is_library and len(frames) > 1:
            lines.append(f"{frames[0]['margin']}  [{len(frames)} frames of libraries; --verbose shows them]\n")
        else:
            lines += [frame[0] for frame in frames]
    return "".join([*lines, innermost[0]])
