"""The manual's recipe for a tool that lets another agent pay."""

import re
from dataclasses import dataclass
from functools import partial
from textwrap import indent

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.support.processes import ROOT
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import Retry
from zmqagents.conversations import Conversation, host, tool_call_key

pytestmark = pytest.mark.slow


@dataclass
class Refund:
    order: int
    euros: int


def recipe(runtime):
    """The fragment, as the body of a function."""
    fragments = re.findall(r"```py\n(.*?)```", (ROOT / "docs/reference/delivery.md").read_text(), re.DOTALL)
    [code] = [one for one in fragments if "job_id=tool_call_key()" in one]
    names = {"runtime": runtime} | {one.__name__: one for one in (AgentId, Refund, tool_call_key)}
    names["Retry"] = partial(Retry, backoff_s=0.001)  # minutes of heartbeats are costly, even in virtual time
    exec(f"async def pay(order, euros):\n{indent(code, '    ')}    return receipt", names)
    return names["pay"]


@pytest.mark.parametrize("framework", [shops.pydantic_ai, shops.langgraph])
async def test_retried_turn_pays_once_when_the_bank_is_back(wired, framework, tmp_path, monkeypatch):
    class Ledger(RoutedAgent):
        @rpc
        async def on_refund(self, message: Refund, ctx: MessageContext) -> str:
            if broken == "bank":
                raise ConnectionError(broken)
            payments.append(message)
            return "<receipt>"

    async def refund() -> str:
        """Refunds an order."""
        receipt = await recipe(runtime)(7, 30)
        if broken == "printer":
            raise ConnectionError(broken)
        return receipt

    monkeypatch.setattr(Log, "folder", tmp_path)
    payments, broken = [], "bank"
    runtime = await wired.host(state=MemoryRecordStore(RecordData()))
    await Ledger.register(runtime, "ledger", lambda: Ledger("Pays"))
    await host(runtime, framework([refund]), name="shop")
    turn = await Conversation(runtime, "shop", "ann").submit(plan("Hi", [call("refund")]))

    for next_broken in ("printer", None):
        with pytest.raises(ConnectionError, match=broken):
            await turn.result()
        broken = next_broken
        await turn.retry()

    assert "<receipt>" in (await turn.result()).text
    assert payments == [Refund(7, 30)]
