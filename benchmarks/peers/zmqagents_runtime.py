"""zmqagents: AutoGen agents in processes that find each other by mDNS on the loopback interface."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zmqagents import ZmqAgentRuntime
from zmqagents._platform import memory

from .agents import ECHO, EVENT, NEWS, Answer, Ask, listener_type, register_server
from .base import Adapter, Address, Caller, Server

MEET_TIMEOUT_S = 30.0


def freeze_as_worker() -> None:
    """Do what ``zmqagents run`` does between the application's set-up and the start of its runtime."""
    memory.freeze_imports()


def make_runtime(options: Mapping[str, Any], address: Address) -> ZmqAgentRuntime:
    """A runtime of the cluster that the address names."""
    settings = {"listen": "loopback", **options.get("settings", {}), **address.get("settings", {})}
    return ZmqAgentRuntime(cluster=address["cluster"], **settings)


class ZmqServer(Server):
    """A process that hosts agents."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime(self.options, address)
        await register_server(self._runtime, self.inbox, self.index)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()


class ZmqCaller(Caller):
    """A process that calls them."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime(self.options, address)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()

    async def expect(self, address: Address, servers: int) -> None:
        """See Caller."""
        for index in range(servers):
            await self._runtime.wait_for_agents(listener_type(index), 1, MEET_TIMEOUT_S)

    def prepare(self, text: str) -> Ask:
        """See Caller."""
        return Ask(text)

    async def call(self, prepared: Ask) -> Answer:
        """See Caller."""
        answer: Answer = await self._runtime.send_message(prepared, ECHO)
        return answer

    def text_of(self, answer: Answer) -> str:
        """See Caller."""
        return answer.text

    async def publish(self, message_id: str) -> None:
        """See Caller."""
        await self._runtime.publish_message(EVENT, NEWS, message_id=message_id)


ADAPTER = Adapter(ZmqCaller, ZmqServer)
