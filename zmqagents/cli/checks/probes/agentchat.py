"""The scripted turns for AgentChat. Its own replay client is in autogen-ext, which the extra doesn't install."""

from __future__ import annotations

from typing import Any, cast

from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_core import FunctionCall
from autogen_core.models import CreateResult, FunctionExecutionResultMessage, LLMMessage, RequestUsage

from zmqagents.cli.checks.probes import APPROVAL, REFUSAL, RETRY, Shop
from zmqagents.conversations import ask


def _agent(shop: Shop) -> AssistantAgent:
    class Client:
        model_info = {"function_calling": True, "vision": False}  # noqa: RUF012

        async def create(self, messages: list[LLMMessage], **_options: Any) -> CreateResult:
            has_result = isinstance(messages[-1], FunctionExecutionResultMessage)
            content = shop.reply() if has_result else [FunctionCall("1", "{}", shop.plan())]
            return CreateResult(finish_reason="stop", content=content, usage=RequestUsage(1, 1), cached=False)

    async def pay() -> str:
        is_allowed = not shop.needs_approval or await ask("Pay?", kind="approval")
        return await shop.pay() if is_allowed else "refused"

    return AssistantAgent("clerk", cast("Any", Client()), tools=[pay], reflect_on_tool_use=True)


def _team(shop: Shop) -> RoundRobinGroupChat:
    return RoundRobinGroupChat([_agent(shop)], max_turns=1)


TURNS = {
    "approval": (_agent, APPROVAL),
    "refusal": (_agent, REFUSAL),
    "retry": (_agent, RETRY),
    "approval in a team": (_team, APPROVAL),
    "retry in a team": (_team, RETRY),
}
