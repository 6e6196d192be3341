"""Hosts compiled LangGraph graphs. ``zmqagents.conversations.host`` selects this adapter automatically for a graph."""

from zmqagents._extras import importing_extra

with importing_extra("langgraph"):
    from zmqagents.langgraph.adapter import LangGraphAdapter

__all__ = ["LangGraphAdapter"]
