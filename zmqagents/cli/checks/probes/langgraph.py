"""The scripted turns for LangGraph. A node fails after its payment, so a checkpoint alone wouldn't prevent a second."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

from langchain_core.messages import AIMessage
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt

from zmqagents.cli.checks.probes import APPROVAL, REFUSAL, RETRY, Script, Shop


def _chain(*nodes: Any) -> Any:
    return StateGraph(MessagesState).add_sequence(nodes).add_edge(START, nodes[0].__name__).compile()


def _graph(shop: Shop, *, in_task: bool = False, price_rise: int = 0) -> Any:
    async def plan(_state: MessagesState) -> dict[str, Any]:
        return {"messages": [AIMessage("", tool_calls=[{"id": "1", "name": shop.plan(), "args": {}}])]}

    async def act(state: MessagesState) -> dict[str, Any]:
        price = 10 + price_rise * shop.counts["questions"]
        if not shop.needs_approval or interrupt(f"Pay {price}?"):
            await (task(shop.pay)() if in_task else ToolNode([shop.pay]).ainvoke(state))
        return {"messages": [AIMessage(shop.reply())]}

    return _chain(plan, act)


def _delegating(shop: Shop) -> Any:
    async def delegate(state: MessagesState) -> Any:
        return await _graph(shop).ainvoke(state)

    return _chain(delegate)


TURNS = {
    "approval": (_graph, APPROVAL),
    "refusal": (_graph, REFUSAL),
    "approval of an outdated price": (partial(_graph, price_rise=990), Script(Counter(plans=1, questions=2))),
    "retry": (_graph, RETRY),
    "retry after a task": (partial(_graph, in_task=True), RETRY),
    "approval in a subgraph": (_delegating, APPROVAL),
    "retry in a subgraph": (_delegating, RETRY),
}
