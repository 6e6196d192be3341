"""One measurement of a state store: ``python store_probe.py KIND URL AMOUNT [SERVER_PID]`` prints JSON.

It imports nothing of the bench, and only what the baseline release has, so that it runs on that, too.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import sys
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, message_handler, rpc, type_subscription

from zmqagents import ZmqAgentRuntime
from zmqagents.state import Change, open_store

IN_FLIGHT = 64


@dataclass
class Say:
    """Adds so many lines of 1 KB."""

    lines: int


class Conversation(RoutedAgent):
    """Each call changes its state."""

    def __init__(self) -> None:
        super().__init__("Remembers")
        self._state: dict[str, Any] = {"lines": [], "turns": 0}

    @rpc
    async def on_say(self, message: Say, ctx: MessageContext) -> None:
        """Take a turn."""
        self._state["turns"] += 1
        self._state["lines"] += [secrets.token_hex(500) for _ in range(message.lines)]

    async def save_state(self) -> Mapping[str, Any]:
        """Save the whole state."""
        return self._state

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Load the whole state."""
        self._state = dict(state)


@type_subscription("plain")
class Plain(RoutedAgent):
    """Is not persisted."""

    handled = 0

    @message_handler
    async def on_say(self, message: Say, ctx: MessageContext) -> None:
        """Count it."""
        self.handled += 1


@asynccontextmanager
async def _hosting(url: str) -> AsyncIterator[ZmqAgentRuntime]:
    runtime = ZmqAgentRuntime(cluster=secrets.token_hex(8), discovery="none", state=url)
    await Conversation.register(runtime, "conversation", Conversation)
    async with runtime:
        yield runtime


async def calls(url: str, seconds: float) -> dict[str, float]:
    """Persisted calls a second, within one process."""

    async def call(key: int, until_s: float) -> int:
        agent, count = AgentId("conversation", str(key)), 0
        while time.monotonic() < until_s or not count:
            await runtime.send_message(Say(0), agent)
            count += 1
        return count

    async with _hosting(url) as runtime:
        await asyncio.gather(*(call(key, time.monotonic() + seconds / 10) for key in range(IN_FLIGHT)))  # warming up
        begun_s, cpu_s = time.monotonic(), time.process_time()
        count = sum(await asyncio.gather(*(call(key, begun_s + seconds) for key in range(IN_FLIGHT))))
        return {"value": count / (time.monotonic() - begun_s), "cpu_us": (time.process_time() - cpu_s) / count * 1e6}


async def named_calls(url: str, seconds: float) -> dict[str, float]:
    """Microseconds of CPU time for a call between two runtimes whose outcome is stored, as it has a message id."""

    async def send_batch() -> None:
        agents = (AgentId("conversation", str(key)) for key in range(IN_FLIGHT))
        await asyncio.gather(*(sender.send_message(Say(0), one, message_id=f"call-{batches}") for one in agents))

    cluster, batches = secrets.token_hex(8), 0
    host, sender = ZmqAgentRuntime(cluster=cluster, state=url), ZmqAgentRuntime(cluster=cluster)
    await Conversation.register(host, "conversation", Conversation)
    async with host, sender:
        await sender.wait_for_agents("conversation")
        await send_batch()
        until_s, cpu_s = time.monotonic() + seconds, time.process_time()
        while time.monotonic() < until_s or not batches:
            batches += 1
            await send_batch()
        return {"value": (time.process_time() - cpu_s) / (batches * IN_FLIGHT) * 1e6}


async def plain_events(url: str, seconds: float) -> dict[str, float]:
    """Events for each second of CPU time, between two runtimes that have a store but no use for it."""

    async def send_batch() -> None:
        for _ in range(8 * IN_FLIGHT):
            await sender.publish_message(Say(0), topic)
        await sender.send_message(Say(0), agent)  # arrives after them

    cluster, agent, topic = secrets.token_hex(8), AgentId("plain", "1"), TopicId("plain", "1")
    host, sender = (ZmqAgentRuntime(cluster=cluster, state=url) for _ in range(2))
    await Plain.register(host, "plain", lambda: Plain("Counts"))
    async with host, sender:
        await sender.wait_for_agents("plain")
        await send_batch()
        instance = await host.try_get_underlying_agent_instance(agent, Plain)
        before, until_s, cpu_s = instance.handled, time.monotonic() + seconds, time.process_time()
        while time.monotonic() < until_s:
            await send_batch()
        return {"value": (instance.handled - before) / (time.process_time() - cpu_s)}


async def appends(url: str, count: float, server_pid: float | None = None) -> dict[str, float]:
    """KB that the database's processes write for each KB that is added to a state of 5 MB."""

    def written() -> int:
        server = psutil.Process(int(server_pid or os.getpid()))
        processes: list[Any] = [server, *server.children()]  # only Linux has this counter
        return sum(process.io_counters().write_chars for process in processes)

    async with _hosting(url) as runtime:
        agent = AgentId("conversation", "long")
        await runtime.send_message(Say(5_000), agent)
        before = written()
        for _ in range(int(count)):
            await runtime.send_message(Say(1), agent)
        return {"value": (written() - before) / int(count) / 1_000}


async def export(url: str, agents: float) -> dict[str, float]:
    """The time of an export of so many agents, divided by that of a tenth of them. Each is the best of three."""
    from zmqagents.cli import backup  # noqa: PLC0415 - needs the extra of the command line
    from zmqagents.cli.store import StoreTarget  # noqa: PLC0415

    async def timed() -> float:
        begun_s = time.monotonic()
        with Path(os.devnull).open("w") as sink, redirect_stdout(sink):  # noqa: ASYNC230
            await backup.export_states(StoreTarget(url, None), "")
        return time.monotonic() - begun_s

    store, took_s = open_store(url), []
    for tenth in range(10):
        rows = await store.claim([f"cart/{tenth}-{number}" for number in range(int(agents) // 10)])
        await store.commit([Change(row.key, row.version, b'{"items": ["tea"]}') for row in rows])
        if tenth in {0, 9}:
            took_s.append(min([await timed() for _ in range(3)]))
    await store.close()
    return {"value": took_s[1] / took_s[0], "seconds": took_s[1]}


if __name__ == "__main__":
    probes: dict[str, Any] = {"calls": calls, "named-calls": named_calls, "appends": appends, "export": export}
    probes |= {"plain-events": plain_events}
    sys.stdout.write(json.dumps(asyncio.run(probes[sys.argv[1]](sys.argv[2], *map(float, sys.argv[3:])))))
