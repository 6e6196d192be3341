"""The ``MessageFormat`` of LangGraph."""

import uuid
from collections.abc import Iterator
from typing import Any

from langchain_core.messages import BaseMessage, convert_to_messages, messages_from_dict
from langgraph.channels import BinaryOperatorAggregate, DeltaChannel
from langgraph.constants import END
from langgraph.types import Overwrite

from zmqagents.conversations.formats import ShownPart
from zmqagents.conversations.messages import TextEdit, ToolCall, ToolResult, TurnInput, to_json
from zmqagents.langgraph import internals
from zmqagents.langgraph.adapter import LangGraphAdapter
from zmqagents.langgraph.messages import messages_in
from zmqagents.langgraph.saver import ThreadNamespace, TurnSaver
from zmqagents.langgraph.stopping import is_closing

_CONFIG: Any = {"configurable": {"thread_id": "any"}}  # a stored state doesn't name its thread


def load(data: Any) -> BaseMessage:
    """Return a message from its dump, from ``message_to_dict``, or from a short form that LangChain takes."""
    if isinstance(data, dict) and "type" in data and data.keys() & {"data", "response_metadata"}:
        return messages_from_dict([{"type": data["type"], "data": data.get("data", data)}])[0]
    return convert_to_messages([data])[0]


def parts_of(messages: list[Any]) -> Iterator[ShownPart]:
    """Yield what the history shows. Middleware marks what it has written in the user's role, such as a summary."""
    shown = [message for message in messages if not ("lc_source" in message.additional_kwargs or is_closing(message))]
    # As in a turn, a named `HumanMessage` is an agent's, unless the user's messages have names too.
    is_user_unnamed = any(message.type == "human" and not message.name for message in shown)
    for message in shown:
        role = message.role if message.type == "chat" else message.type
        if role in ("human", "user") and not (message.name and is_user_unnamed):
            yield TurnInput(str(message.text))
        elif message.type == "tool":
            yield ToolResult(message.tool_call_id, "", message.content, message.status == "error")
        elif role in ("ai", "AIMessageChunk", "assistant", "human"):
            yield TextEdit(str(message.text), message.name or "")
            yield from (ToolCall(call["id"], call["name"], call["args"]) for call in getattr(message, "tool_calls", ()))


async def state_of(adapter: LangGraphAdapter, messages: list[Any], values: dict[str, Any]) -> Any:
    """Return the adapter's state, without running a node, an edge or a reducer."""
    graph = _graph_of(adapter, *values)
    for message in messages:
        message.id = message.id or str(uuid.uuid4())  # as `add_messages` would
    writes = [(key, _write_for(graph.channels[key], value)) for key, value in {**values, "messages": messages}.items()]
    # The first update creates an empty checkpoint, and the second applies its pending writes.
    graph.checkpointer.put_writes(await graph.aupdate_state(_CONFIG, None, as_node=END), writes, internals.NO_TASK)
    await graph.aupdate_state(_CONFIG, None, as_node=END)
    return graph.checkpointer.state_of([ThreadNamespace.of(_CONFIG)])


async def exported(adapter: LangGraphAdapter, state: Any) -> list[Any]:
    """Return the JSON form of the root graph's messages."""
    graph = _graph_of(adapter)
    graph.checkpointer.restore(ThreadNamespace.of(_CONFIG).thread_id, state)
    return list(to_json(messages_in((await graph.aget_state(_CONFIG)).values)))


def _write_for(channel: Any, value: Any) -> Any:
    """Return the write that gives a new channel this value."""
    # A reducer whose type has no default, such as `list | None`, stores its first write as it is: even an `Overwrite`.
    has_default = isinstance(channel, BinaryOperatorAggregate) and channel.is_available()
    return Overwrite(value) if has_default or isinstance(channel, DeltaChannel) else value


def _graph_of(adapter: LangGraphAdapter, *keys: str) -> Any:
    """Return the graph with an empty checkpointer. Raises ValueError unless it has ``messages`` and these keys."""
    if unknown := sorted({"messages", *keys}.difference(adapter.agent.stream_channels_list)):
        raise ValueError(f"the graph's state lacks the keys {unknown}")
    return adapter._graph_with(internals.with_state_types(adapter.agent, TurnSaver(serde=adapter._serde)))  # noqa: SLF001
