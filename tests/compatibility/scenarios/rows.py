"""Steps that took a database row or an OpenAI chat. Release 0.9.0 has hashed strings and iterators in their place."""

import asyncio
import json
from dataclasses import dataclass
from typing import Any

from autogen_core import AgentId, MessageContext, RoutedAgent, UnknownPayload, rpc

from tests.support.library_values import OPENAI_CHAT, Invoice, OpenAIPrompt, chat, invoice
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import step, wait_for_signal

RELEASES = ("0.9.0",)

RESULTS = {"row": "25.00", "json": "Be brief.", "python": "Be brief."}
runs = []


@dataclass(frozen=True)
class Notice:
    at: Any


def use(*values, **named):
    runs.append(True)
    return len(runs)


class Billing(RoutedAgent):
    @rpc
    async def on_invoice(self, message: Invoice, ctx: MessageContext) -> str:
        await step("row", use, message)
        await step("captured", lambda: use(message))
        await step("plain", use, message.id, message.price, message.payment, message.due, 1)
        await step("named", use, at=message.sent_at, term=message.term)
        await asyncio.gather(*(step("each", use, value) for value in (message.id, message.sent_at)))
        await self.runtime.submit(Notice(message.sent_at), AgentId("billing", "notices"))
        await wait_for_signal("go")
        return str(message.price * 2)

    @rpc
    async def on_prompt(self, message: OpenAIPrompt, ctx: MessageContext) -> str:
        await step("chat", use, message)
        await step("captured", lambda: use(message))
        await step("messages", use, message.messages, message.messages[1]["content"])
        await step("built", use, chat())
        await wait_for_signal("go")
        return message.messages[0]["content"]

    @rpc
    async def on_notice(self, message: Notice, ctx: MessageContext) -> None:
        use()


async def start(scene):
    runs.clear()
    runtime = scene.runtime()
    await Billing.register(runtime, "billing", lambda: Billing("Bills"))
    await runtime.start()
    return runtime


async def begin(scene):
    runtime = await start(scene)
    as_json = UnknownPayload("OpenAIPrompt", "application/json", json.dumps({"messages": OPENAI_CHAT}).encode())
    for key, message in {"row": invoice(), "json": as_json, "python": chat()}.items():
        await reach(await runtime.submit(message, AgentId("billing", key), job_id=key), "waiting")
    [notice] = [job async for job in runtime.jobs(AgentId("billing", "notices"))]
    await notice.result()
    assert len(runs) == 15


async def finish(scene):
    runtime = await start(scene)
    for key, result in RESULTS.items():
        job = runtime.job(AgentId("billing", key), key)
        await job.signal("go")
        assert (await job.result(), (await job.status()).warnings) == (result, ())
    assert len([job async for job in runtime.jobs(AgentId("billing", "notices"))]) == 1
    assert not runs
