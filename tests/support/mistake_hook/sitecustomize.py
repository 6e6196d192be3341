"""Python imports this at the start of each program that a test of the manual runs; see ``mistakes.py``.

A program's log has sentences without names. So this adds a line to standard error for each record that is a mistake.
It imports nothing of the package, and adds no handler, which would change how the program logs.
"""

import logging
import os
import sys

_MISTAKES = os.environ.get("TESTS_MISTAKES", "").split()
_call_handlers = logging.Logger.callHandlers


def _report_mistake(logger, record):
    name = getattr(record, "zmqagents_name", None)
    if name in _MISTAKES and record.levelno >= logging.WARNING:
        sys.stderr.write(f"logged mistake: [{name}] {record.getMessage()}\n")
    _call_handlers(logger, record)


logging.Logger.callHandlers = _report_mistake
