"""zmqagents: AutoGen agents in processes that find each other by mDNS on the loopback interface.

The option ``intervenes`` names the roles that have an intervention handler.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from autogen_core import DefaultInterventionHandler

from zmqagents import ZmqAgentRuntime
from zmqagents._platform import memory

from .agents import ECHO, EVENT, NEWS, Answer, Ask, listener_type, register_server
from .base import Adapter, Address, Caller, Server

MEET_TIMEOUT_S = 30.0


def freeze_as_worker() -> None:
    """Do what ``zmqagents run`` does between the application's set-up and the start of its runtime."""
    memory.freeze_imports()


def _idle_handler(*, is_importable: bool) -> DefaultInterventionHandler:
    """Return a handler that does nothing. One whose class can't be imported sees an event in each process."""

    class OfScript(DefaultInterventionHandler):
        pass

    return DefaultInterventionHandler() if is_importable else OfScript()


def make_runtime(options: Mapping[str, Any], address: Address, role: str = "") -> ZmqAgentRuntime:
    """A runtime of the cluster that the address names."""
    settings = {"listen": "loopback", **options.get("settings", {}), **address.get("settings", {})}
    if role in options.get("intervenes", ()):
        settings["intervention_handlers"] = [_idle_handler(is_importable=options.get("is_importable", True))]
    return ZmqAgentRuntime(cluster=address["cluster"], **settings)


class ZmqServer(Server):
    """A process that hosts agents."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime(self.options, address, "server")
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
        self._runtime = make_runtime(self.options, address, "caller")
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
