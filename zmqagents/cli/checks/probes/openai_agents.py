"""The scripted turns for OpenAI's Agents SDK."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agents import Agent, function_tool, set_tracing_disabled
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

from zmqagents.cli.checks.probes import APPROVAL, REFUSAL, RETRY, Shop

set_tracing_disabled(disabled=True)  # this process runs nothing else


def _model(plan: Callable[[], str], reply: Callable[[], str], **arguments: str) -> ScriptedModel:
    def respond(call: Any) -> list[Any]:
        return [function_call(plan(), arguments, call_id="1") if len(call.input) == 1 else assistant_message(reply())]

    return ScriptedModel([ModelStep.respond(respond)] * 10)


def _agent(shop: Shop) -> Agent:
    async def pay(amount: int = 1_000) -> str:  # noqa: ARG001
        return await shop.pay()

    async def is_large(_context: object, arguments: dict[str, Any], _call_id: str) -> bool:
        return "amount" in arguments  # the SDK must ask all the same, since it fills in the default

    tool = function_tool(pay, needs_approval=shop.needs_approval and is_large)
    return Agent("cashier", model=_model(shop.plan, shop.reply), tools=[tool])


def _delegating(shop: Shop) -> Agent:
    tool = _agent(shop).as_tool("delegate", None, failure_error_function=None)
    return Agent("manager", model=_model(lambda: "delegate", lambda: "done", input="Pay."), tools=[tool])


TURNS = {
    "approval": (_agent, APPROVAL),
    "refusal": (_agent, REFUSAL),
    "retry": (_agent, RETRY),
    "approval in an agent tool": (_delegating, APPROVAL),
    "retry in an agent tool": (_delegating, RETRY),
}
