"""Release 0.9.0 gave a handler strings in a row and iterators in a chat, and its journals hold hashes of those."""

import json
import uuid

import pytest

from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]

BILLING = """
import asyncio, json, sys
from dataclasses import dataclass
from typing import Any
from autogen_core import AgentId, MessageContext, RoutedAgent, UnknownPayload, rpc
from tests.support.library_values import OPENAI_CHAT, Invoice, OpenAIPrompt, chat, invoice
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import ZmqAgentRuntime, step, wait_for_signal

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

async def main(store, cluster, action):
    async with ZmqAgentRuntime(cluster=cluster, discovery="none", state=store, strict_replay=True) as runtime:
        await Billing.register(runtime, "billing", lambda: Billing("Bills"))
        as_json = UnknownPayload("OpenAIPrompt", "application/json", json.dumps({"messages": OPENAI_CHAT}).encode())
        results = []
        for key, message in {"row": invoice(), "json": as_json, "python": chat()}.items():
            if action == "begin":
                await reach(await runtime.submit(message, AgentId("billing", key), job_id=key), "waiting")
            else:
                job = runtime.job(AgentId("billing", key), key)
                await job.signal("go")
                results.append([await job.result(), (await job.status()).warnings])
    print(json.dumps([results, len(runs)]))

asyncio.run(main(*sys.argv[1:]))
"""


def test_upgraded_job_replays_its_steps_under_strict_replay(python, tmp_path):
    arguments = "-c", BILLING, f"sqlite:{tmp_path}/state.db", uuid.uuid4().hex
    assert json.loads(python("0.9.0", *arguments, "begin")) == [[], 15]
    results, runs = json.loads(python(__version__, *arguments, "finish"))
    assert (results, runs) == ([["25.00", []], ["Be brief.", []], ["Be brief.", []]], 0)
