"""An application whose tools run a model's code, which may exit. FRAMEWORK names the conformance agent to host."""

import os
import sys
import time
from functools import partial
from importlib import import_module
from pathlib import Path

from tests.integration.conversations.conformance import script
from zmqagents.conversations import host

os.environ.update(LANGSMITH_TRACING_V2="false", LANGCHAIN_TRACING_V2="false", ENABLE_INSTRUMENTATION="false")


async def run_async(user: str, exits: bool) -> str:
    """Ends once the user's log has the line "go"."""
    log = script.Log(Path(f"{user}.log"))
    log.add("start")
    await log.wait_for("go")
    return sys.exit(3) if exits else "<ran>"


def run_sync(user: str, exits: bool) -> str:
    """Ends once the user's log has the line "go"."""
    log = script.Log(Path(f"{user}.log"))
    log.add("start")
    while "go" not in log.lines():
        time.sleep(0.01)
    return sys.exit(3) if exits else "<ran>"


def in_team(agent):
    from autogen_agentchat.teams import RoundRobinGroupChat

    return RoundRobinGroupChat([agent], max_turns=1)


def in_workflow(agent):
    from agent_framework import WorkflowBuilder

    return WorkflowBuilder(start_executor=agent).build().as_agent()


WRAPPERS = {"nothing": lambda agent: agent, "team": in_team, "workflow": in_workflow}
"""What WITHIN names. These run the agent in tasks of their own."""


async def setup(runtime):
    agents = import_module(f"tests.integration.conversations.conformance.with_{os.environ['FRAMEWORK']}")

    def agent_with(tool):
        script.work = tool
        agent = agents.plain()
        return WRAPPERS[os.environ.get("WITHIN", "nothing")](agent)

    for tool in (run_async, run_sync):
        await host(runtime, partial(agent_with, tool), name=tool.__name__, adapter=agents.ADAPTER)
