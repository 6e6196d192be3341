"""Sends values under ``Any`` to the test's agent ``auditor``, and returns them to its callers."""

import asyncio
import enum
import json
import pstats
import sys
from dataclasses import dataclass
from typing import Any

from autogen_core import AgentId, DefaultTopicId, MessageContext, RoutedAgent, rpc

from tests.support import audits
from tests.support.timeouts import DEADLINE_S
from zmqagents import SerializationError, ZmqAgentRuntime


class OwnStatus(enum.StrEnum):
    PAID = "paid"


@dataclass(frozen=True)
class OwnParcel:
    sizes: tuple[int, ...]


VALUES = {
    "shared": audits.shared_values(),
    "enum": {"status": OwnStatus.PAID},
    "class": {"parcel": OwnParcel((1, 2)), "all": {OwnParcel((3,))}},
    "library": {"profile": pstats.FunctionProfile("1", 0, 0, 0, 0, "shop.py", 7)},
}
KINDS = {"dict": dict, **{cls.__name__: cls for cls in (audits.Audit, audits.PackedAudit, audits.CborAudit)}}


def message_of(order):
    kind, _, values = order.partition(" ")
    return VALUES[values] if kind == "dict" else KINDS[kind](details=VALUES[values])


class Shop(RoutedAgent):
    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> Any:
        action, _, order = message.partition(" ")
        if action == "return":
            return message_of(order)
        if action == "raise":
            error = LookupError(("B", 4))
            error.missing = {17: (2, 3)}
            raise error
        if action == "publish":
            return await self.publish_message(message_of(order), DefaultTopicId())
        try:
            return await self.send_message(message_of(order), AgentId("auditor", "default"))
        except SerializationError as error:
            return str(error)


async def main(cluster):
    async with ZmqAgentRuntime(cluster=cluster) as runtime:
        runtime.add_message_serializer(audits.SERIALIZERS)
        await runtime.wait_for_agents("auditor", timeout_s=DEADLINE_S)
        await Shop.register(runtime, "shop", lambda: Shop("Sends odd values"))
        await asyncio.to_thread(sys.stdin.readline)


if __name__ == "__main__":
    asyncio.run(main(**json.loads(sys.argv[1])))
