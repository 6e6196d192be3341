"""One process that calls its own agent."""

from __future__ import annotations

import secrets

from zmqagents import ZmqAgentRuntime

from .agents import ECHO, Answer, Ask, Echo
from .base import Adapter, Address, Caller


class LocalCaller(Caller):
    """Both caller and callee."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        # The only member of a cluster: this measures a local call in a process that could also make remote ones.
        self._runtime = ZmqAgentRuntime(cluster=f"bench-{secrets.token_hex(4)}")
        await Echo.register(self._runtime, ECHO.type, Echo)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()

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


ADAPTER = Adapter(LocalCaller)
