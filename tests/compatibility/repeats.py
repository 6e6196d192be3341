"""Sends the same messages at each start, in every way that promises one effect.

The second start is a deploy, which adds fields with defaults. Its jobs then get the signal that they wait for.
Usage: repeats STORE CLUSTER BEHIND_S first|second. BEHIND_S sets the clocks back.
"""

import asyncio
import json
import sys
from collections import Counter
from dataclasses import dataclass, field

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, UnknownPayload, message_handler, rpc
from autogen_core import type_subscription as subscription
from google.protobuf.struct_pb2 import Struct
from pydantic import BaseModel

from tests.compatibility.stored.clock import set_back
from tests.support.clusters import eventually
from tests.support.ports import free_port
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import ZmqAgentRuntime, step, wait_for_signal
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host

IS_DEPLOYED = sys.argv[-1] == "second"
TAGS = set("abcdefgh")
ACCOUNT = AgentId("account", "ann")
TOPIC = TopicId("charges", "ann")


@dataclass
class Tagged:
    use: str
    tags: set[str]


class Grown(BaseModel):
    use: str
    euros: int = 20
    if IS_DEPLOYED:
        note: str = ""


@dataclass
class Both:
    use: str
    tags: set[str]
    if IS_DEPLOYED:
        notes: list[str] = field(default_factory=list)


def mapped(use):
    message = Struct()
    message.update({"use": use, **dict.fromkeys(TAGS, True)})
    return message


MAKERS = {
    "Tagged": lambda use: Tagged(use, TAGS),
    "Struct": mapped,
    "Grown": lambda use: Grown(use=use),
    "Both": lambda use: Both(use, TAGS),
}
called = []


@subscription("charges")
class Account(RoutedAgent):
    def __init__(self):
        super().__init__("Counts each effect")
        self.effects = Counter()

    @message_handler
    async def on_charge(self, message: Tagged | Struct | Grown | Both, ctx: MessageContext) -> None:
        use = message["use"] if isinstance(message, Struct) else message.use
        self.effects[f"{use} {type(message).__name__}"] += 1

    async def save_state(self):
        return dict(self.effects)

    async def load_state(self, state):
        self.effects = Counter(state)


class Shop(RoutedAgent):
    @rpc
    async def on_story(self, message: str, ctx: MessageContext) -> None:
        if message == "cut off":
            return await step("charge", self.charge)
        for make in MAKERS.values():
            await self.publish_message(make("replay"), TOPIC)
        return await wait_for_signal("packed")

    async def charge(self):
        called.append(await self.send_message(Tagged("step", TAGS), ACCOUNT))
        if not IS_DEPLOYED:
            await asyncio.Event().wait()


async def grant(_text):
    return str(await ask("Grant these roles?", kind="approval", arguments={"roles": TAGS}))


async def repeat(worker, caller):
    for name in ("Tagged", "Struct"):
        await caller.send_message(MAKERS[name]("call"), ACCOUNT, message_id="order-17")
        await worker.publish_message(MAKERS[name]("durable"), TOPIC, message_id="order-17", durable=True)
    # The caller isn't deployed.
    for name, fields in {"Grown": {"euros": 20}, "Both": {"tags": list(TAGS)}}.items():
        payload = json.dumps({"use": "call", **fields}, separators=(",", ":")).encode()
        await caller.send_message(UnknownPayload(name, "application/json", payload), ACCOUNT, message_id="order-17")
    for make in MAKERS.values():
        await worker.remind(ACCOUNT, make("cron"), cron="0 2 29 2 *")
    waiting, cut_off = [await worker.submit(one, AgentId("shop", one), job_id=one) for one in ("waits", "cut off")]
    chat = Conversation(worker, "grant", "ann")
    if not IS_DEPLOYED:
        await reach(waiting, "waiting")
        await eventually(lambda: called)
        return {"requests": len((await chat.send("Let me in")).requests)}
    await waiting.signal("packed")
    await asyncio.gather(waiting.result(), cut_off.result())
    [request] = await chat.pending()
    response = await (await chat.answer({request.id: True})).result()
    return {"requests": len(response.requests), "warnings": (await waiting.status()).warnings}


async def main(store, cluster):
    port = free_port()
    settings = {"cluster": cluster, "discovery": "none", "listen": "loopback"}
    worker = ZmqAgentRuntime(**settings, port=port, state=store, drain_timeout_s=0.1)
    await Account.register(worker, "account", Account)
    await Shop.register(worker, "shop", lambda: Shop("Charges the account"))
    await host(worker, grant, name="grant", adapter=FunctionAdapter)
    async with worker, ZmqAgentRuntime(**settings, seeds=[f"tcp://127.0.0.1:{port}"]) as caller:
        seen = await repeat(worker, caller)
        seen["reminders"] = Counter(reminder.message_type for reminder in await worker.reminders(ACCOUNT))
        account = await worker.try_get_underlying_agent_instance(ACCOUNT, Account)
        await worker.stop_when_idle()  # a repeated event may still be on its way
        seen["effects"] = account.effects
    print(json.dumps(seen))  # noqa: T201


if __name__ == "__main__":
    with set_back(int(sys.argv[3]), with_redis=False):
        asyncio.run(main(*sys.argv[1:3]))
