"""The scripted turns for Pydantic AI."""

from __future__ import annotations

from pydantic_ai import Agent, Tool
from pydantic_ai.messages import ModelMessage, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel
from pydantic_ai.models.test import TestModel

from zmqagents.cli.checks.probes import APPROVAL, REFUSAL, RETRY, Shop


def _agent(shop: Shop) -> Agent:
    async def respond(messages: list[ModelMessage], _info: AgentInfo) -> ModelResponse:
        return ModelResponse([ToolCallPart(shop.plan(), {}) if len(messages) == 1 else TextPart(shop.reply())])

    return Agent(FunctionModel(respond), tools=[Tool(shop.pay, requires_approval=shop.needs_approval)])


def _delegating(shop: Shop) -> Agent:
    async def delegate() -> object:
        return (await _agent(shop).run("Pay.")).output

    return Agent(TestModel(), tools=[delegate])


TURNS = {
    "approval": (_agent, APPROVAL),
    "refusal": (_agent, REFUSAL),
    "retry": (_agent, RETRY),
    "approval in a delegate": (_delegating, APPROVAL),
    "retry in a delegate": (_delegating, RETRY),
}
