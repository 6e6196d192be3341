"""An agent that pays, and whose model then fails for as long as a test wants."""

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from zmqagents.conversations import ToolCall, ToolResult, ask, host


class Cashier:
    def __init__(self):
        self.payments = 0
        self.is_down = False

    async def host(self, runtime, adapter=KeepingAdapter, **options):
        await host(runtime, PlainAgent(self._respond), name="cashier", adapter=adapter, **options)

    async def _pay(self):
        self.payments += 1
        return "Paid."

    async def _respond(self, turn):
        """Responds with all messages that it remembers."""
        words = turn.input.text.split()
        if "question" in words:
            return await ask("Which order?")
        approvers = "managers" if "claim" in words else None
        if {"ask", "claim"} & set(words) and not await ask("May I pay?", kind="approval", approvers=approvers):
            return "Not paid."
        if "pay" in words:
            await turn.emit(ToolCall("c1", "pay"))
            await turn.emit(ToolResult("c1", "pay", await turn.step("pay", self._pay)))
        if self.is_down:
            raise ConnectionError("the provider is overloaded")
        return ", ".join([*(turn.state or ()), turn.input.text])
