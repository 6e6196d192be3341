"""Forks within ``async with``; the child leaves the block and exits normally."""

from __future__ import annotations

import asyncio
import os
import warnings
from typing import Any

from tests.integration.programs.reporting import SETTINGS, report
from zmqagents import ZmqAgentRuntime


def exit_code_of(pid: int) -> int:
    """Wait for a child to end."""
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


async def main() -> None:
    """Fork, and report how the child ended."""
    async with ZmqAgentRuntime(**SETTINGS):
        warnings.simplefilter("ignore", DeprecationWarning)  # as in forker.py
        pid = os.fork()
        if pid:
            report("child ended", code=exit_code_of(pid))
            os._exit(0)  # asyncio's loops don't outlast that: the child has shared this one's epoll


def report_other_errors(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Omit only the error that asyncio reports for the task that has forked, when that ends in the child."""
    if "handle" not in context or getattr(context["handle"]._callback, "__self__", None) is not forking:
        loop.default_exception_handler(context)


loop = asyncio.new_event_loop()  # asyncio.run would try to cancel the parent's tasks
loop.set_exception_handler(report_other_errors)
forking = loop.create_task(main())
loop.run_until_complete(forking)
