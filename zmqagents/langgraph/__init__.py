"""Hosts compiled graphs of LangGraph. ``zmqagents.conversations.host`` picks this adapter by itself."""

from zmqagents._extras import importing_extra

with importing_extra("langgraph"):
    from zmqagents.langgraph.adapter import LangGraphAdapter

__all__ = ["LangGraphAdapter"]
