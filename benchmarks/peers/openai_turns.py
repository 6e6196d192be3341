"""A run with a tool in OpenAI's Agents SDK: a submitted turn, ``recorded`` in a job, or streamed with a session.

Turns and jobs are handled in the caller's process. The server is a scripted provider of the Responses API. Its CPU time
is not counted.
"""

from __future__ import annotations

import importlib
import tempfile
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from typing import Any

import agents
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from benchmarks.serving import Command
from benchmarks.wire import BenchError
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, host, recorded

from .base import Adapter, Address, Server, Side

QUESTION = "Where is order 7?"
ANSWER = "word " * 20
TURNS_PER_CONVERSATION = 5  # so that the history stays short

scripted = importlib.import_module("tests.support.openai_provider")  # which has no annotations


async def look_up(order: int) -> str:
    """Look up an order."""
    return f"Order {order} has shipped."


async def _respond(request: dict[str, Any]) -> tuple[str, Any]:
    return uuid.uuid4().hex, ANSWER if "output" in request["input"][-1] else scripted.call("look_up", order=7)


class ModelServer(Server):
    """Calls the tool, and then streams the answer."""

    async def start(self, address: Address) -> Address:
        """Listen on loopback, and add the URL to the address."""
        self._provider = scripted.Provider()
        return {**address, "url": str(self._provider.client(_respond).base_url)}

    async def stop(self) -> None:
        """Close the provider."""
        await self._provider.close()


class Office(RoutedAgent):
    """Runs an agent in its jobs."""

    def __init__(self, agent: agents.Agent[Any]) -> None:
        super().__init__("Answers questions")
        self._agent = agent

    @rpc
    async def on_question(self, message: str, ctx: MessageContext) -> str:
        """Return the agent's answer."""
        return str((await recorded("answer", agents.Runner.run, self._agent, message)).final_output)


class Turns(Side):
    """Takes turns, and measures its own process."""

    def commands(self) -> dict[str, Command]:
        """Return the commands that the conductor can send."""
        return super().commands() | {"job": self.job}

    async def start(self, address: Address) -> Address:
        """Create the agent, host it if the options say so, and warm up."""
        agents.set_tracing_disabled(disabled=True)
        self._stack = stack = AsyncExitStack()
        self._file = f"{stack.enter_context(tempfile.TemporaryDirectory(prefix='zmqagents-bench-'))}/chats.db"
        client = await stack.enter_async_context(scripted.client_of(address["url"]))
        model = agents.OpenAIResponsesModel("scripted", client)
        self._agent = agents.Agent("clerk", model=model, tools=[agents.function_tool(look_up)])
        self._converse = self._converse_alone
        if self.options.get("hosted") or self.options.get("recorded"):
            state = f"sqlite://{self._file}"
            self._runtime = ZmqAgentRuntime(
                cluster=address["cluster"], listen="loopback", discovery="none", state=state
            )
            if self.options.get("hosted"):
                self._converse = self._converse_hosted
                await host(self._runtime, self._agent)
            else:
                self._converse = self._submit_jobs
                await Office.register(self._runtime, "office", lambda: Office(self._agent))
            await stack.enter_async_context(self._runtime)
        await self.job(0)
        return address

    async def stop(self) -> None:
        """Close the runtime and the client, and delete the store."""
        await self._stack.aclose()

    async def job(self, seconds: float) -> float:
        """Return the mean microseconds of CPU time for a turn. Raises BenchError for a wrong answer."""
        until_s, before_s, turns = time.monotonic() + seconds, time.process_time(), 0
        while not turns or time.monotonic() < until_s:
            async for answer in self._converse():
                if answer != ANSWER:
                    raise BenchError(f"the agent has answered {answer!r:.80}")
            turns += TURNS_PER_CONVERSATION
        return (time.process_time() - before_s) / turns * 1e6

    async def _converse_hosted(self) -> AsyncIterator[str]:
        chat = Conversation(self._runtime, "clerk", uuid.uuid4().hex)
        for _ in range(TURNS_PER_CONVERSATION):
            turn = await chat.submit(QUESTION)
            async for _part in turn.parts():
                pass
            yield (await turn.result()).text

    async def _submit_jobs(self) -> AsyncIterator[str]:
        office = AgentId("office", uuid.uuid4().hex)
        for _ in range(TURNS_PER_CONVERSATION):
            job = await self._runtime.submit(QUESTION, office)
            yield await job.result()

    async def _converse_alone(self) -> AsyncIterator[str]:
        with closing(agents.SQLiteSession(uuid.uuid4().hex, self._file)) as session:
            for _ in range(TURNS_PER_CONVERSATION):
                result = agents.Runner.run_streamed(self._agent, QUESTION, session=session)
                async for _event in result.stream_events():
                    pass
                yield result.final_output


ADAPTER = Adapter(Turns, ModelServer)
