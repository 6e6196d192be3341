"""Runs a command in an event loop, and turns its outcome into an exit status.

0: success. 1: failure, with the reason on the standard error. 2: an invalid setting or argument. 130: interrupted (143
by SIGTERM), after leaving the cluster properly.
"""

# ruff: noqa: PLC0415 - as in main.py

from __future__ import annotations

import asyncio
import io
import logging
import os
import signal
import sys
from collections.abc import Coroutine
from typing import Any

import typer

from zmqagents._platform.signals import EXIT_SIGNALS, signals_handled
from zmqagents.cli.output import print_json, print_note
from zmqagents.errors import ConfigError, RemoteCallError

FAILED, USAGE_ERROR = 1, 2
SIGNALLED = 128  # plus the number of the signal, as in shells


class CommandError(Exception):
    """The command has failed; the message says why."""


class HintedError(Exception):
    """Wraps another exception, its ``cause``, together with a hint."""

    def __init__(self, cause: BaseException, hint: str) -> None:
        super().__init__(hint)
        self.cause = cause


def run(work: Coroutine[Any, Any, None], *, as_json: bool = False, verbose: bool) -> None:
    """Run ``work``. Raises typer.Exit unless it succeeds, typer.BadParameter for an invalid argument."""
    if verbose:
        logging.basicConfig(format="%(levelname)s %(name)s: %(message)s")
        logging.getLogger("zmqagents").setLevel(logging.INFO)
    if isinstance(sys.stdout, io.TextIOWrapper):  # a pipe on Windows has a code page that lacks most characters
        sys.stdout.reconfigure(errors="backslashreplace")
    caught: list[signal.Signals] = []
    try:
        asyncio.run(_ended_by_signals(work, caught))
    except typer.Exit, typer.BadParameter:
        raise
    except (Exception, asyncio.CancelledError, KeyboardInterrupt) as error:  # noqa: BLE001 - remote handlers may raise anything
        if isinstance(error, BrokenPipeError) and _remote_traceback(error) is None:  # the reader is done, as `head` is
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or the flush at exit would fail too
            raise typer.Exit(FAILED) from None
        if not caught and not isinstance(error, KeyboardInterrupt):
            raise typer.Exit(report(error, as_json=as_json, verbose=verbose)) from None
        print_note("interrupted")
        raise typer.Exit(SIGNALLED + (caught[0] if caught else signal.SIGINT)) from None


async def _ended_by_signals(work: Coroutine[Any, Any, None], caught: list[signal.Signals]) -> None:
    """Run ``work``, and cancel it at the first signal. It may still clean up after itself."""
    task = asyncio.current_task()

    def stop(number: signal.Signals) -> None:
        caught.append(number)
        if task is not None:
            task.cancel()

    with signals_handled(EXIT_SIGNALS, stop):
        await work


def report(error: BaseException, *, as_json: bool, verbose: bool) -> int:
    """Print what went wrong, and return the exit status."""
    hint = str(error) if isinstance(error, HintedError) else ""
    cause = error.cause if isinstance(error, HintedError) else error
    trace = _remote_traceback(cause)
    text = str(cause)
    name = type(cause).__name__
    print_note((f"{name}: {text}" if text else name) if not isinstance(cause, CommandError) else text)
    if hint:
        print_note(hint)
    if trace and verbose:
        print_note(trace)
    elif trace:
        print_note("(the remote traceback: --verbose)")
    if as_json:
        document = {"class": name, "text": text, "remote_traceback": trace}
        print_json({"error": {**document, "hint": hint} if hint else document})
    return USAGE_ERROR if isinstance(cause, ConfigError) else FAILED


def _remote_traceback(error: BaseException) -> str | None:
    from zmqagents.runtime.api.serialization import RemoteTraceback

    if isinstance(error, RemoteCallError):
        return error.remote_traceback
    return str(error.__cause__).strip() if isinstance(error.__cause__, RemoteTraceback) else None
