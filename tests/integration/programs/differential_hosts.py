"""Forks a host of one differential pattern on each command. It kills itself where its probe loses the attempt."""

import os
import signal
from importlib import import_module
from pathlib import Path

from tests.differential.harness import host_pattern, warnings_logged
from tests.differential.probe import Probe
from tests.integration.conversations.conformance.script import Log
from tests.integration.programs.forking import fork_on_command
from tests.integration.programs.reporting import SETTINGS, report
from zmqagents import ZmqAgentRuntime

os.environ.update(LANGSMITH_TRACING_V2="false", LANGCHAIN_TRACING_V2="false", ENABLE_INSTRUMENTATION="false")
patterns = {str(pattern): pattern for pattern in import_module(SETTINGS["module"]).patterns}


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


async def serve(settings, name, folder, lose_after):
    runtime, probe = ZmqAgentRuntime(**settings), Probe(lose_after, Path(folder, "calls"))
    with warnings_logged(Log(Path(folder, "log")).add):
        await host_pattern(runtime, patterns[name], probe, name, lambda: kill)
        await runtime.start()
        report("fork", value=os.getpid())
        await runtime.wait_until_stopped()


fork_on_command(serve)
