"""Calls with message ids: one that has finished, and one whose changes stayed when it was cut off."""

import asyncio
import contextlib

import pytest
from autogen_core import AgentId, CancellationToken, MessageContext, RoutedAgent, rpc

from zmqagents import DeliveryError, JobConflictError, __version__

RELEASES = ("0.13.0",)
ANN = AgentId("account", "ann")


class Account(RoutedAgent):
    balance = 100

    @rpc
    async def on_debit(self, message: dict, ctx: MessageContext) -> int:
        self.balance -= message["euros"]
        if message["is_cut_off"]:
            ctx.cancellation_token.cancel()
            await ctx.cancellation_token.link_future(asyncio.Future())
        return self.balance

    async def save_state(self):
        return {"balance": self.balance}

    async def load_state(self, state):
        self.balance = state["balance"]


async def start(scene):
    runtime = scene.runtime()
    await Account.register(runtime, "account", lambda: Account("An account"))
    await runtime.start()
    return runtime


async def begin(scene):
    runtime = await start(scene)
    with contextlib.suppress(asyncio.CancelledError):
        debit = {"euros": 1, "is_cut_off": True}
        await runtime.send_message(debit, ANN, message_id="cut-off", cancellation_token=CancellationToken())
    assert await runtime.send_message({"euros": 10, "is_cut_off": False}, ANN, message_id="finished") == 89


async def finish(scene):
    runtime = await start(scene)
    if scene.is_imported and scene.is_from_before("0.14.0"):  # its export has no outcomes
        assert await runtime.agent_save_state(ANN) == {"balance": 89}
        return
    assert await runtime.send_message({"euros": 10, "is_cut_off": False}, ANN, message_id="finished") == 89
    if not scene.is_from_before("0.14.0"):
        with pytest.raises(DeliveryError, match="is not run again"):
            await runtime.send_message({"euros": 1, "is_cut_off": True}, ANN, message_id="cut-off")
        if __version__ != "0.13.0":
            with pytest.raises(JobConflictError):
                await runtime.send_message({"euros": 20, "is_cut_off": False}, ANN, message_id="finished")
    assert await runtime.agent_save_state(ANN) == {"balance": 89}
