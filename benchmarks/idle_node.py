"""An idle process with a runtime and an agent: ``python -m benchmarks.idle_node CLUSTER INDEX``.

Imports no more than a user's program would, because its memory is measured. Counts traffic at the transport's
interface: message parts, without ZMTP and TCP overhead.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from zmqagents import ZmqAgentRuntime
from zmqagents.driver import Driver
from zmqagents.protocol.wire.frames import Part

from .serving import Command, serve

ANSWERS = 1  # standard output: nothing else here writes to it
MEET_TIMEOUT_S = 120.0
CALL_TIMEOUT_S = 45.0  # below the conductor's timeout for a command


class Idle(RoutedAgent):
    """An agent that does nothing."""

    def __init__(self) -> None:
        super().__init__("Idles")

    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> None:
        """Do nothing."""


class Heard:
    """Bytes received by gossip and on links."""

    gossip_bytes = 0
    link_bytes = 0


def count_what_is_heard(heard: Heard) -> None:
    """Count the input of every driver in this process from now on."""
    on_gossip, on_message = Driver.on_gossip, Driver.on_message

    def gossip(driver: Driver, parts: list[Part]) -> None:
        heard.gossip_bytes += _size(parts)
        on_gossip(driver, parts)

    def message(driver: Driver, path: int | bytes, parts: list[Part]) -> None:
        heard.link_bytes += _size(parts)
        on_message(driver, path, parts)

    setattr(Driver, "on_gossip", gossip)  # noqa: B010 - counted here, not in the package, which has no use for it
    setattr(Driver, "on_message", message)  # noqa: B010


def _size(parts: Sequence[Part]) -> int:
    return sum(len(part) for part in parts)


class Node:
    """The process's cluster member."""

    def __init__(self, cluster: str, index: int) -> None:
        self._heard = Heard()
        count_what_is_heard(self._heard)
        self._runtime = ZmqAgentRuntime(cluster=cluster, instance_id=f"node-{index}")

    def commands(self) -> dict[str, Command]:
        """The commands that the conductor can send."""
        return {
            "start": self.start,
            "meet": self.meet,
            "change": self.change,
            "hear_of_change": self.hear_of_change,
            "heard": self.heard,
            "call": self.call,
        }

    async def start(self) -> None:
        """Join."""
        await Idle.register(self._runtime, "idle", Idle)
        await self._runtime.start()

    async def meet(self, count: int) -> float:
        """Return the monotonic time once that many processes are known, including this one."""
        await self._runtime.wait_for_agents("idle", count, MEET_TIMEOUT_S)
        return time.monotonic()

    async def change(self) -> float:
        """Host a new agent type; return the monotonic time just before."""
        begun_s = time.monotonic()
        await Idle.register(self._runtime, "new", Idle)
        return begun_s

    async def hear_of_change(self) -> float:
        """The monotonic time at which this process learns of the type."""
        await self._runtime.wait_for_agents("new", 1, MEET_TIMEOUT_S)
        return time.monotonic()

    async def heard(self) -> dict[str, float]:
        """Bytes received so far, and the current time."""
        return {
            "gossip_bytes": self._heard.gossip_bytes,
            "link_bytes": self._heard.link_bytes,
            "at_s": time.monotonic(),
        }

    async def call(self, keys: list[str]) -> list[str]:
        """Call these agents concurrently; return the errors."""
        calls = [self._runtime.send_message("", AgentId("idle", key), timeout_s=CALL_TIMEOUT_S) for key in keys]
        return [repr(error) for error in await asyncio.gather(*calls, return_exceptions=True) if error is not None]

    async def stop(self) -> None:
        """Leave."""
        await self._runtime.close()


def start() -> None:
    """Run the node that the arguments name."""
    node = Node(sys.argv[1], int(sys.argv[2]))
    # A whole cluster leaves at once. The conductor's timeout allows for its size.
    asyncio.run(serve(node.commands(), node.stop, ANSWERS, stop_timeout_s=None))


if __name__ == "__main__":
    start()
