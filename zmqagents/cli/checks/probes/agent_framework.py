"""The scripted turns for Agent Framework."""

from __future__ import annotations

from typing import Any

from agent_framework import (
    Agent,
    BaseChatClient,
    ChatMiddlewareLayer,
    ChatResponse,
    Content,
    FunctionExecutor,
    FunctionInvocationLayer,
    Message,
    WorkflowBuilder,
    WorkflowContext,
    tool,
)

from zmqagents.cli.checks.probes import APPROVAL, REFUSAL, RETRY, Shop


def _agent(shop: Shop) -> Any:
    class Client(FunctionInvocationLayer[Any], ChatMiddlewareLayer[Any], BaseChatClient[Any]):
        async def _inner_get_response(self, *, messages: Any, **_options: Any) -> ChatResponse:
            has_result = any(content.type == "function_result" for message in messages for content in message.contents)
            content = shop.reply() if has_result else Content.from_function_call("1", shop.plan(), arguments={})
            return ChatResponse(messages=[Message("assistant", [content])])

    pay = tool(shop.pay, approval_mode="always_require" if shop.needs_approval else "never_require")
    return Agent(Client(), name="clerk", tools=[pay])


def _delegating(shop: Shop) -> Any:
    return WorkflowBuilder(start_executor=_agent(shop)).build().as_agent(name="shop")


def _workflow(shop: Shop) -> Any:
    async def pay(_messages: list[Message], context: WorkflowContext[str]) -> None:
        shop.plan()
        await context.send_message(await shop.pay())

    async def reply(_receipt: str, context: WorkflowContext[str, str]) -> None:
        await context.yield_output(shop.reply())

    first = FunctionExecutor(pay)
    return WorkflowBuilder(start_executor=first).add_edge(first, FunctionExecutor(reply)).build().as_agent(name="shop")


TURNS = {
    "approval": (_agent, APPROVAL),
    "refusal": (_agent, REFUSAL),
    "retry": (_agent, RETRY),
    "approval in a delegate": (_delegating, APPROVAL),
    "retry in a delegate": (_delegating, RETRY),
    "retry in a workflow": (_workflow, RETRY),
}
