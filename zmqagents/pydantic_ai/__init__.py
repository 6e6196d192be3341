"""Hosts agents of Pydantic AI. ``zmqagents.conversations.host`` picks this adapter by itself."""

from zmqagents._extras import importing_extra

with importing_extra("pydantic-ai"):
    from zmqagents.pydantic_ai.adapter import PydanticAIAdapter

__all__ = ["PydanticAIAdapter"]
