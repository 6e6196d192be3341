"""The scripted turns for OpenAI's Agents SDK."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import agents
from agents import Agent, function_tool, set_tracing_disabled
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from openai.types.responses import Response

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


_LOCAL_CALLS: dict[str, dict[str, Any]] = {
    "shell_call": {"action": {"commands": ["pay"]}},
    "local_shell_call": {"action": {"type": "exec", "command": ["pay"], "env": {}}},
    "apply_patch_call": {"operation": {"type": "delete_file", "path": "bill"}},
    "custom_tool_call": {"name": "pay", "input": "all"},
    "computer_call": {"action": {"type": "screenshot"}, "pending_safety_checks": []},
}


def _with_local_tools(kind: str, shop: Shop) -> Agent:
    """Return an agent whose model makes a call of this kind. Each of its tools only counts a payment."""

    def respond(call: Any) -> list[Any]:
        if len(call.input) > 1:
            return [assistant_message(shop.reply())]
        item = {"type": kind, "id": "1", "call_id": shop.plan(), "status": "completed", **_LOCAL_CALLS[kind]}
        return list(Response.construct(output=[item]).output)

    def pay(*_arguments: object) -> Any:
        return shop.pay()

    computer = type("Computer", (agents.AsyncComputer,), dict.fromkeys(agents.AsyncComputer.__abstractmethods__, pay))
    tools: list[agents.Tool] = [
        agents.ShellTool(pay, needs_approval=shop.needs_approval),
        agents.LocalShellTool(pay),
        agents.ApplyPatchTool(SimpleNamespace(delete_file=pay)),
        agents.CustomTool("pay", "Pays.", pay),
        agents.ComputerTool(computer()),
    ]
    return Agent("coder", model=ScriptedModel([ModelStep.respond(respond)] * 10), tools=tools)


TURNS = {
    "approval": (_agent, APPROVAL),
    "refusal": (_agent, REFUSAL),
    "retry": (_agent, RETRY),
    "approval in an agent tool": (_delegating, APPROVAL),
    "retry in an agent tool": (_delegating, RETRY),
    "approval of shell_call": (partial(_with_local_tools, "shell_call"), APPROVAL),
    **{f"retry after {kind}": (partial(_with_local_tools, kind), RETRY) for kind in _LOCAL_CALLS},
}
