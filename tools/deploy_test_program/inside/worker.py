"""The ``setup`` of the test's workers: the example's agents, and the day's beside them."""

from __future__ import annotations

import os
import socket
from collections.abc import AsyncIterator
from importlib import import_module

from tools.chaos_program.day.agents import Support, register
from tools.deploy_test_program.inside.journals import RemoteJournal
from zmqagents import ZmqAgentRuntime


async def setup(runtime: ZmqAgentRuntime) -> AsyncIterator[None]:
    """Host them, and note in the journal whether this worker has drained before its end."""
    await import_module("example").setup(runtime)  # the Dockerfile has renamed its app.py
    journal = RemoteJournal("load", socket.gethostname())
    support = Support(journal.write, lambda mail: journal.write("mailed", mail=mail), journal.name)
    await register(runtime, support, int(os.environ.get("RELEASE", "1")))
    yield
    journal.write("drained")
