"""The log format of the chaos programs. It shows each record's name, by which a run finds mistakes."""

from __future__ import annotations

import logging

from zmqagents._logging import NAME_ATTRIBUTE


def log_with_names(handler: logging.Handler | None = None, prefix: str = "") -> None:
    """Send this process's log to the handler, or else to standard error. ``prefix`` begins the format."""
    handler = handler or logging.StreamHandler()
    line_format = f"{prefix}%(levelname)s [%({NAME_ATTRIBUTE})s] %(message)s"
    handler.setFormatter(logging.Formatter(line_format, defaults={NAME_ATTRIBUTE: "-"}))
    logging.basicConfig(handlers=[handler])
