"""The package's log. Each record has a name for programs to match, and a sentence for people to read.

Text from users and peers can't forge log lines, control a terminal or leak a key.
"""

from __future__ import annotations

import logging
import math
import os
import re
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any

from zmqagents._secrets import HIDDEN, redacted
from zmqagents._text import printable, traceback_of

NAME_ATTRIBUTE = "zmqagents_name"
"""Where a record has its name. The prefix avoids the attributes of record factories, and structlog's ``event``."""
MAX_KEYS = 1_024  # for each name; keys are mostly agent types or classes, but some come from peers

_ExceptionInfo = BaseException | bool | None
_METHODS = {logging.DEBUG: "debug", logging.INFO: "info", logging.WARNING: "warning", logging.ERROR: "error"}

_PACKAGE = f"{Path(__file__).parent}{os.sep}"
_MARGIN = "  | "  # marks the further lines of an exception's message, which could otherwise pass for log records
_URL_TOKEN = re.compile(r"(?<=[?&]access_token=)[^&\s]+")


class Log:
    """Writes named records to a standard logger, and remembers those that must not be repeated.

    Each instance has its own memory, so its owner decides what "once" means. A module's ``Log`` warns once in a
    process, and an object's warns once in that object's life. docs/reference/log-records.md lists the names.

    Args:
        logger: The name of the standard logger.
        max_keys: How many keys it remembers for each name. A further key replaces the oldest.
        is_silent_when_full: Whether a further key is not logged instead, for keys that users can make up.
    """

    __slots__ = ("_is_silent_when_full", "_logged_s", "_logger", "_max_keys")

    def __init__(
        self, logger: str = "zmqagents", *, max_keys: int = MAX_KEYS, is_silent_when_full: bool = False
    ) -> None:
        self._logger = get_logger(logger)
        self._max_keys = max_keys
        self._is_silent_when_full = is_silent_when_full
        self._logged_s: dict[str, dict[Hashable, float]] = {}
        """When each key of each name was last logged."""

    def debug(self, name: str, text: str, *arguments: object, exc_info: _ExceptionInfo = None) -> None:
        """Log at the level DEBUG."""
        self._write(logging.DEBUG, name, text, arguments, exc_info)

    def info(self, name: str, text: str, *arguments: object, exc_info: _ExceptionInfo = None) -> None:
        """Log at the level INFO."""
        self._write(logging.INFO, name, text, arguments, exc_info)

    def warning(self, name: str, text: str, *arguments: object, exc_info: _ExceptionInfo = None) -> None:
        """Log at the level WARNING."""
        self._write(logging.WARNING, name, text, arguments, exc_info)

    def error(self, name: str, text: str, *arguments: object, exc_info: _ExceptionInfo = None) -> None:
        """Log at the level ERROR."""
        self._write(logging.ERROR, name, text, arguments, exc_info)

    def exception(self, name: str, text: str, *arguments: object) -> None:
        """Log at the level ERROR, with the exception that is being handled."""
        self._write(logging.ERROR, name, text, arguments, exc_info=True)

    def log(self, level: int, name: str, text: str, *arguments: object, exc_info: _ExceptionInfo = None) -> None:
        """Log at one of those four levels, which the caller has chosen."""
        self._write(level, name, text, arguments, exc_info)

    def warn_once(
        self, name: str, key: Hashable, text: str, *arguments: object, exc_info: _ExceptionInfo = None
    ) -> None:
        """Log a warning, unless one with this name and key was logged. The key is None if the name says all."""
        if self.is_due(name, key):
            self._write(logging.WARNING, name, text, arguments, exc_info)

    def is_due(self, name: str, key: Hashable = None, *, every_s: float = math.inf, now_s: float = 0.0) -> bool:
        """Return whether a record should be logged now, and if so count it as logged.

        It is due the first time for each key, and again ``every_s`` later. Use this where ``warn_once`` doesn't fit:
        for an interval, another level, or arguments that are expensive to compute.
        """
        logged_s = self._logged_s.setdefault(name, {})
        last_s = logged_s.get(key)
        if last_s is not None and now_s - last_s < every_s:
            return False
        if last_s is None and len(logged_s) >= self._max_keys:
            if self._is_silent_when_full:
                return False
            oldest, *_ = logged_s  # no iterator stays open, since another thread may add a key
            logged_s.pop(oldest, None)
        logged_s[key] = now_s
        return True

    def has_logged(self, name: str, key: Hashable = None) -> bool:
        """Return whether this name and key were logged, so that a caller can skip the search for a reason to."""
        return key in self._logged_s.get(name, ())

    def forget(self, name: str, keys: Callable[[Hashable], bool] | None = None) -> None:
        """Let a record be logged again, for the keys that this function accepts or else for all."""
        logged_s = self._logged_s.get(name, {})
        for key in list(logged_s):
            if keys is None or keys(key):
                logged_s.pop(key, None)

    def _write(self, level: int, name: str, text: str, arguments: tuple[object, ...], exc_info: _ExceptionInfo) -> None:
        options: dict[str, Any] = {"exc_info": exc_info, "extra": {NAME_ATTRIBUTE: name}}
        if type(self._logger)._log is logging.Logger._log:  # noqa: SLF001 - an override may not take a stack level
            options["stacklevel"] = 3  # the record gets the file and line of our caller's caller
        write = getattr(self._logger, _METHODS[level])  # an application may have overridden or mocked it
        write(text, *arguments, **options)


def name_of(record: logging.LogRecord) -> str | None:
    """Return the name of one of our records, or None for another library's."""
    return getattr(record, NAME_ATTRIBUTE, None)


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
