"""The Python library as a member for tools/check-member."""

import asyncio
from typing import Any

from autogen_core import AgentId, BaseAgent, MessageContext, TopicId

from zmqagents import ZmqAgentRuntime


class Probe(BaseAgent):
    """Does what the first word of a message says."""

    def __init__(self) -> None:
        super().__init__("The agent that tools/check-member calls")
        self._log: list[str] = []

    async def on_message_impl(self, message: str, ctx: MessageContext) -> Any:
        """Handle a call or an event."""
        verb, name, _padding = message.split(" ")
        token = ctx.cancellation_token
        match verb:
            case "note":
                self._log.append(name)
            case "log":
                return " ".join(self._log)
            case "wait":
                await token.link_future(asyncio.Future())
            case "ask":
                return await self.send_message(message, AgentId("tester", name), cancellation_token=token)
            case "tell":
                await self.publish_message(message, TopicId("told", "probe"))
        return message


async def main() -> None:
    """Host the probe until the process is ended."""
    async with ZmqAgentRuntime() as runtime:
        await Probe.register(runtime, "probe", Probe)
        await asyncio.Future()


if __name__ == "__main__":
    asyncio.run(main())
