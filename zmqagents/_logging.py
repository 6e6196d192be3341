"""The package's loggers. Text from users and peers can't forge log lines, control a terminal or leak a key."""

from __future__ import annotations

import logging
import os
from pathlib import Path

from zmqagents._secrets import redacted
from zmqagents._text import printable, traceback_of

_PACKAGE = f"{Path(__file__).parent}{os.sep}"
_MARGIN = "  | "  # marks the further lines of an exception's message, which could otherwise pass for log records


def get_logger(name: str = "zmqagents") -> logging.Logger:
    """As ``logging.getLogger``, but each record stays one line, whatever its arguments contain."""
    logger = logging.getLogger(name)
    logger.addFilter(_make_harmless if name.startswith("zmqagents") else _make_ours_harmless)  # never added twice
    return logger


def _make_ours_harmless(record: logging.LogRecord) -> bool:
    """For a logger that we share with AutoGen, whose own records are left alone."""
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
