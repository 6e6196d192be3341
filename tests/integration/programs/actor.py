"""A cluster member that calls, publishes and reports on the test's commands."""

from __future__ import annotations

import asyncio
import ctypes
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, TypeAlias

from autogen_core import AgentId, TopicId, TypeSubscription, UnknownPayload

from tests.integration.programs.fault_agents import KINDS, Holder, Listener, Tally
from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.fault_messages import Add
from tests.support.messages import Number, Text
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime

Command: TypeAlias = Callable[..., Awaitable[Any]]


class Actor:
    """The commands, by name. What one returns is the ``value`` of a report with its ``label``, or else its name."""

    def __init__(self, runtime: ZmqAgentRuntime) -> None:
        self._runtime = runtime
        self._resting = False
        self._gone: list[str] = []

    async def call(self, agent_type: str, key: str, number: int, timeout_s: float | None = None) -> dict[str, Any]:
        """One call with a Number: its response, or the name of its exception."""
        try:
            answer = await self._runtime.send_message(Number(number), AgentId(agent_type, key), timeout_s=timeout_s)
            return {"answer": answer.value}
        except Exception as error:  # noqa: BLE001 - which one is what the test asks
            return {"error": type(error).__name__, "text": str(error)}

    async def call_at_once(self, agent_type: str, count: int, message: int | None = None, size: int = 0) -> Any:
        """So many calls, each with the Number ``message`` or a text of that size: how many had each outcome."""
        content = Text("x" * size) if message is None else Number(message)
        calls = (self._runtime.send_message(content, AgentId(agent_type, "x")) for _ in range(count))
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        return Counter(str(one.value) if isinstance(one, Number) else repr(one) for one in outcomes)

    async def call_beside(self, size: int, others: list[str], *, encoded: bool = False) -> list[int]:
        """One call with a text of that size to a holder, or with its JSON; beside it small ones to tallies, in turn.

        Returns how many small calls to each type were answered meanwhile.
        """
        content = "x" * size
        raw = f'{{"content":"{content}"}}'.encode() if encoded else b""
        message = UnknownPayload("Text", "application/json", raw) if encoded else Text(content)
        large = asyncio.ensure_future(self._runtime.send_message(message, AgentId("holder", "x")))
        small = await asyncio.gather(*(self._call_until(large, AgentId(other, "x")) for other in others))
        await large
        return small

    async def _call_until(self, end: asyncio.Future[Any], target: AgentId) -> int:
        answered = 0
        while not end.done():
            await self._runtime.send_message(Add(0), target)
            answered += 1
        return answered

    async def holding(self, count: int, deadline_s: float = DEADLINE_S) -> int:
        """How many calls the holders here handle, once there are that many, or when the time is up."""
        until = time.monotonic() + deadline_s
        while Holder.holding < count and time.monotonic() < until:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return Holder.holding

    async def let_go(self) -> None:
        """Release the holders of this process."""
        Holder.free.set()

    async def add(self, keys: list[str], number: int, timeout_s: float | None = None) -> dict[str, Any]:
        """One call to the tally of each key at once: process id and count by key, or what was raised."""
        calls = [self._runtime.send_message(Add(number), AgentId("tally", key), timeout_s=timeout_s) for key in keys]
        answers = await asyncio.gather(*calls, return_exceptions=True)
        return {
            "answers": {
                key: type(answer).__name__ if isinstance(answer, BaseException) else [answer.pid, answer.total]
                for key, answer in zip(keys, answers, strict=True)
            },
        }

    async def keep_adding(
        self, keys: list[str], seconds: float, every_s: float, agent_type: str = "tally"
    ) -> dict[str, Any]:
        """Calls to the tallies in turn, without waiting for the answers, until the time is up or ``rest``.

        Returns how many there were, what went wrong, and how long the slowest took.
        """
        sent: Counter[str] = Counter()
        calls: list[asyncio.Future[float]] = []
        async for number in self._turns(seconds, every_s):
            key = keys[number % len(keys)]
            sent[key] += 1
            calls.append(asyncio.ensure_future(self._timed(Add(number), AgentId(agent_type, key))))
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        return {
            "sent": sent,
            "failed": [repr(outcome) for outcome in outcomes if isinstance(outcome, BaseException)],
            "slowest_s": max((outcome for outcome in outcomes if isinstance(outcome, float)), default=0.0),
        }

    async def _timed(self, message: Add, target: AgentId) -> float:
        began_s = time.monotonic()
        await self._runtime.send_message(message, target)
        return time.monotonic() - began_s

    async def keep_publishing(self, topic: str, source: str, seconds: float, every_s: float) -> int:
        """Events, numbered, until the time is up or ``rest``: how many."""
        count = 0
        async for number in self._turns(seconds, every_s):
            await self._runtime.publish_message(Text(f"{number:08}"), TopicId(topic, source))
            count += 1
        return count

    async def _turns(self, seconds: float, every_s: float) -> AsyncIterator[int]:
        """The numbers from 0 at that rate, catching up after a delay."""
        began_s = time.monotonic()
        for number in range(int(seconds / every_s)):
            await asyncio.sleep(max(0.0, began_s + number * every_s - time.monotonic()))
            if self._resting:
                return
            yield number

    async def block(self, until: str) -> None:
        """Compute in pure Python, without a turn of the event loop, until there is a file of that name."""
        report("blocked")
        while not Path(until).exists():  # noqa: ASYNC240 - that it blocks is the point
            sum(number * number for number in range(300_000))

    async def hold_gil(self, seconds: int) -> None:
        """Let no Python thread run for that long."""
        report("has the GIL")
        ctypes.PyDLL(None).sleep(seconds)

    async def rest(self) -> None:
        """Stop the running loads for good."""
        self._resting = True

    async def publish(self, topic: str, source: str, count: int, size_bytes: int) -> dict[str, Any]:
        """Events, numbered in their first 8 digits."""
        filling = "x" * max(size_bytes - 8, 0)
        for number in range(count):
            await self._runtime.publish_message(Text(f"{number:08}{filling}"), TopicId(topic, source))
        return {"dead_letters": self._runtime.dead_letters_count}

    async def endpoint(self) -> str:
        """Where the others dial this process."""
        running = self._runtime._lifecycle.running
        assert running is not None
        return running.node.record.endpoints[0]

    async def gossip_endpoint(self) -> str:
        """Where the others listen to its gossip."""
        running = self._runtime._lifecycle.running
        assert running is not None
        return running.node.record.gossip_endpoints[0]

    async def endpoints(self) -> list[str]:
        """All its advertised endpoints."""
        running = self._runtime._lifecycle.running
        assert running is not None
        return list(running.node.record.endpoints)

    async def wait_for(self, agent_type: str, count: int) -> None:
        await self._runtime.wait_for_agents(agent_type, count, DEADLINE_S)

    async def wait_for_peers(self, names: list[str], deadline_s: float = DEADLINE_S) -> float:
        """When the peers were first exactly those."""
        until = time.monotonic() + deadline_s
        while (seen := sorted(peer.instance_id for peer in self._runtime.peers())) != sorted(names):
            if time.monotonic() > until:
                raise AssertionError(f"the peers are {seen}, and not {names}, after {deadline_s:g} s")
            await asyncio.sleep(0.005)
        return time.monotonic()

    async def peers(self) -> list[dict[str, Any]]:
        """The label, the state and the path of each other process."""
        shown = ("instance_id", "state", "path", "forwarder")
        return [{name: getattr(peer, name) for name in shown} for peer in self._runtime.peers()]

    async def watch_peers(self) -> None:
        """Note each peer that is reported gone, until the runtime stops."""
        async for peer, is_there in self._runtime.peer_changes():
            if not is_there:
                self._gone.append(peer.instance_id)

    async def gone(self) -> list[str]:
        """The labels that ``watch_peers`` has noted."""
        return self._gone

    async def missing_forwarders(self) -> list[str]:
        """Those of its own that it is not attached to."""
        running = self._runtime._lifecycle.running
        assert running is not None
        return running.node.missing_forwarders()

    async def executed(self) -> list[tuple[str, int]]:
        return Tally.executed

    async def active(self) -> list[str]:
        """The agents that live here."""
        return sorted(self._runtime._registry.catalog.instances)

    async def heard(self, count: int = 0, deadline_s: float = DEADLINE_S) -> list[tuple[str, str]]:
        """The events of all listeners here, once there are that many, or when the time is up."""
        until = time.monotonic() + deadline_s
        while len(Listener.heard) < count and time.monotonic() < until:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return Listener.heard


async def _perform(label: str, command: Command, arguments: dict[str, Any]) -> None:
    try:
        report(label, value=await command(**arguments))
    except Exception as error:  # noqa: BLE001 - the test reads it
        report(label, value=None, error=repr(error))


async def obey(actor: Actor, commands: Commands) -> None:
    """Execute the test's commands forever, concurrently if it asks for that."""
    performing: set[asyncio.Task[None]] = set()
    while True:
        arguments = await commands.next()
        name = arguments.pop("do")
        label = arguments.pop("label", name)
        task = asyncio.create_task(_perform(label, getattr(actor, name), arguments))
        performing.add(task)
        task.add_done_callback(performing.discard)


async def main() -> None:
    commands = Commands()
    Holder.free = asyncio.Event()
    kinds: dict[str, str] = SETTINGS.pop("kinds", {})
    subscriptions: dict[str, str] = SETTINGS.pop("subscribe", {})
    runtime = ZmqAgentRuntime(**SETTINGS)
    for agent_type, kind in kinds.items():
        await KINDS[kind].register(runtime, agent_type, KINDS[kind])
    for agent_type, topic_type in subscriptions.items():
        await runtime.add_subscription(TypeSubscription(topic_type, agent_type))
    await runtime.start()
    report("started", pid=os.getpid())
    obeying = asyncio.create_task(obey(Actor(runtime), commands))
    await runtime.wait_until_stopped()
    report("stopped", executed=Tally.executed)
    obeying.cancel()


asyncio.run(main())
