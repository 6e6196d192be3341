"""Imports one agent framework, and forks a host of its conformance agents on each command: importing takes seconds."""

import os
from importlib import import_module
from pathlib import Path

from tests.integration.programs.forking import fork_on_command
from tests.integration.programs.reporting import SETTINGS, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host

os.environ.update(LANGSMITH_TRACING_V2="false", LANGCHAIN_TRACING_V2="false", ENABLE_INSTRUMENTATION="false")
agents = import_module(f"tests.integration.conversations.conformance.with_{SETTINGS['framework']}")
agents.plain()  # for its lazy imports


async def serve(settings, logs, has_mcp):
    agents.script.Log.folder = Path(logs)
    runtime = ZmqAgentRuntime(**settings)
    await host(runtime, agents.plain, name="plain", adapter=agents.ADAPTER)
    await host(runtime, agents.plain(), name="shared", adapter=agents.ADAPTER)
    await host(runtime, agents.structured, name="structured", adapter=agents.ADAPTER)
    if has_mcp:
        if hasattr(agents, "connect"):
            await agents.connect()
        await host(runtime, agents.with_mcp, name="with_mcp", adapter=agents.ADAPTER)
    await runtime.start()
    report("fork", value=os.getpid())
    await runtime.wait_until_stopped()


fork_on_command(serve)
