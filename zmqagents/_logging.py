"""The loggers of this package. Texts from peers can't forge log lines or control a terminal."""

from __future__ import annotations

import logging

from zmqagents._text import printable, traceback_of


def get_logger(name: str = "zmqagents") -> logging.Logger:
    """As ``logging.getLogger``, but each record stays one line, whatever its arguments contain."""
    logger = logging.getLogger(name)
    logger.addFilter(_make_harmless)  # added once, as it is always the same function
    return logger


def _make_harmless(record: logging.LogRecord) -> bool:
    try:
        message = record.getMessage()
    except Exception:  # noqa: BLE001 - the handler reports it when it formats the line
        return True
    shown = printable(message)
    if shown != message:
        record.msg, record.args = shown, ()
    if record.exc_info and record.exc_info[1] is not None and not record.exc_text:
        record.exc_text = printable(traceback_of(record.exc_info[1]).rstrip("\n"), lines=True)
    return True
