"""Hosts agents of OpenAI's Agents SDK. ``zmqagents.conversations.host`` picks this adapter by itself."""

from zmqagents._extras import importing_extra

with importing_extra("openai-agents"):
    from zmqagents.openai_agents.adapter import OpenAIAgentsAdapter

__all__ = ["OpenAIAgentsAdapter"]
