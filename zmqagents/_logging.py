"""The package's loggers. Text from users and peers can't forge log lines, control a terminal or leak a key."""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path

from zmqagents._secrets import HIDDEN, redacted
from zmqagents._text import printable, traceback_of

_PACKAGE = f"{Path(__file__).parent}{os.sep}"
_MARGIN = "  | "  # marks the further lines of an exception's message, which could otherwise pass for log records
_URL_TOKEN = re.compile(r"(?<=[?&]access_token=)[^&\s]+")


def get_logger(name: str = "zmqagents") -> logging.Logger:
    """Return a logger whose records each stay one line, whatever their arguments contain."""
    logger = logging.getLogger(name)
    logger.addFilter(_make_harmless if name.startswith("zmqagents") else _make_ours_harmless)  # never added twice
    return logger


def protect_loggers(*names: str) -> None:
    """Keep each record of these libraries one line too. They log what clients have sent, such as ids and texts.

    A logger's filter doesn't apply to its children, so this covers the children that exist now.
    """
    children = [name for name in list(logging.root.manager.loggerDict) if name.partition(".")[0] in names]
    for name in (*names, *children):
        logging.getLogger(name).addFilter(_make_foreign_harmless)


def log_to_stderr(line_format: str, *, verbose: bool = False) -> None:
    """Log to standard error, keeping the records of all loggers to one line. Only for a process of our own."""
    handler = logging.StreamHandler()
    handler.addFilter(lambda record: _make_foreign_harmless(record) and _make_harmless(record))
    logging.basicConfig(format=line_format, handlers=[handler])
    if verbose:
        logging.getLogger("zmqagents").setLevel(logging.INFO)


def _make_foreign_harmless(record: logging.LogRecord) -> bool:
    """Sanitize another library's record, but keep its structure.

    Handlers may depend on AutoGen's event objects, or on Uvicorn's five arguments.
    """
    if record.name == "uvicorn.access" and isinstance(record.args, tuple):
        record.args = tuple(
            printable(_URL_TOKEN.sub(HIDDEN, arg)) if isinstance(arg, str) else arg for arg in record.args
        )
        return True
    is_event = not isinstance(record.msg, str | BaseException)
    return is_event or _make_harmless(record)


def _make_ours_harmless(record: logging.LogRecord) -> bool:
    """Sanitize only our own records, on a logger that we share with AutoGen."""
    return not record.pathname.startswith(_PACKAGE) or _make_harmless(record)


def _make_harmless(record: logging.LogRecord) -> bool:
    try:
        message = record.getMessage()
    except Exception:  # noqa: BLE001 - the handler reports it when it formats the line
        return True
    shown = printable(redacted(message))
    if shown != message:
        record.msg, record.args = shown, ()
    if record.exc_info and record.exc_info[1] is not None and not record.exc_text:
        traceback = traceback_of(record.exc_info[1], margin=_MARGIN).rstrip("\n")
        record.exc_text = printable(redacted(traceback), lines=True)
    return True
