"""An application whose jobs wait after their ``recorded`` calls. ``FRAMEWORKS`` names those that it imports.

Each job has a change, which is its agent's type. ``DEPLOYED`` makes them all. Each model and tool call prints "RAN".
"""

# ruff: noqa: T201

import asyncio
import os
import sys
import threading
import uuid
from importlib import import_module

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.conversations.functions.clerks import Clerk
from zmqagents import ZmqAgentRuntime, step, wait_for_signal
from zmqagents.conversations import recorded

FRAMEWORKS = os.environ.get("FRAMEWORKS", "").split()
IS_DEPLOYED = "DEPLOYED" in os.environ
CHANGES = ("unchanged", "removed", "renamed", "removed_last", "renamed_last", "added")

probes = {name: import_module(f"zmqagents.cli.checks.probes.{name}") for name in FRAMEWORKS if name != "core"}


class Shop:
    """The script of the agents that ``zmqagents doctor`` runs."""

    needs_approval = False

    def plan(self):
        print("RAN a model")
        return "pay"

    async def pay(self) -> str:
        print("RAN a tool")
        return "paid"

    def reply(self):
        print("RAN a model")
        return "done"


async def run_agent(framework, task):
    if framework == "core":
        await (clerk := Clerk()).run(f"mail {task}")
        for call in clerk.calls:
            print("RAN", call)
        return
    agent = probes[framework].TURNS["retry"][0](Shop())
    if framework == "openai_agents":
        await sys.modules["agents"].Runner.run(agent, task)
    else:
        await (agent.run(task=task) if framework == "agentchat" else agent.run(task))


class Office(RoutedAgent):
    @rpc
    async def on_framework(self, message: str, ctx: MessageContext) -> None:
        change = self.id.type.partition(".")[0] if IS_DEPLOYED else ""
        if change == "added":
            await recorded("guard", run_agent, message, "guard")
        if change != "removed":
            await recorded("outline" if change == "renamed" else "plan", run_agent, message, "plan")
        await asyncio.gather(*(recorded("search", run_agent, message, topic) for topic in "ab"))
        await step("save", str)
        if change != "removed_last":
            await recorded("draft" if change == "renamed_last" else "write", run_agent, message, "write")
        await wait_for_signal("approval")


async def setup(runtime):
    for change in CHANGES:
        for framework in FRAMEWORKS:
            await Office.register(runtime, f"{change}.{framework}", lambda: Office("Runs agents"))


async def until_waiting(runtime, change, framework):
    job = await runtime.submit(framework, AgentId(f"{change}.{framework}", "a"), job_id="j")
    while (status := await job.status()).state != "waiting":
        assert not status.last_error, status.last_error
        await asyncio.sleep(0.02)


class ImportLog(list):
    """The modules that the event loop's thread imports."""

    def find_spec(self, name, *_arguments):
        if threading.current_thread() is threading.main_thread():
            self.append(name)


async def fill(url):
    """Start all jobs, and print the modules of zmqagents that they have imported in the event loop's thread."""
    runtime = ZmqAgentRuntime(cluster=uuid.uuid4().hex, discovery="none", listen="loopback", state=url)
    await setup(runtime)
    async with runtime:
        sys.meta_path.insert(0, imported := ImportLog())
        await asyncio.gather(*(until_waiting(runtime, change, name) for change in CHANGES for name in FRAMEWORKS))
        print("imported:", *(name for name in imported if name.startswith("zmqagents")))


if __name__ == "__main__":
    asyncio.run(fill(sys.argv[1]))
