"""Forks within ``async with``; the child leaves the block and exits normally."""

from __future__ import annotations

import asyncio
import os
import warnings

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


asyncio.run(main())
