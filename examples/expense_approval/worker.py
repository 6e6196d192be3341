"""Hosts an expense assistant that waits up to two days for a manager. It can be killed or deployed meanwhile."""

from __future__ import annotations

import asyncio
import os

from autogen_core import MessageContext, RoutedAgent, rpc

from examples.expense_approval.messages import Expense
from zmqagents import create_distributed_runtime, current_user, step, wait_for_signal


async def ask_model(prompt: str) -> str:
    print(f"worker: asking the model: {prompt}")
    if name := os.environ.get("OPENAI_MODEL"):
        from openai import AsyncOpenAI

        async with AsyncOpenAI() as client:
            reply = await client.chat.completions.create(model=name, messages=[{"role": "user", "content": prompt}])
        return reply.choices[0].message.content or "no verdict"
    return "within policy"


async def pay(expense: Expense, idempotency_key: str) -> None:
    print(f"worker: paying {expense.euros} EUR for {idempotency_key}")


class Assistant(RoutedAgent):
    @rpc
    async def on_expense(self, message: Expense, ctx: MessageContext) -> str:
        verdict = await step("review", ask_model, f"Is {message.euros} EUR for {message.purpose} allowed?")
        try:
            # The claim appears in the managers' inbox. Its own user can't decide it, even if she is a manager.
            answer = await wait_for_signal("decision", timeout_s=2 * 86_400, approvers="managers")
        except TimeoutError:
            return "nobody decided within two days"
        if answer is not True:
            return "rejected"
        await step("pay", pay, message, idempotency_key=f"{self.id.key}/{ctx.message_id}")
        return f"{verdict}, approved, and paid to {current_user()}"


async def main() -> None:
    runtime = create_distributed_runtime()
    await Assistant.register(runtime, "expenses", lambda: Assistant("Handles expense claims"))
    await runtime.start()
    print("worker: started")
    await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main())
