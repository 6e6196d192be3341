"""Offers the model the tools that a chat page runs itself. A call of one ends the turn with a request."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from pydantic_ai import CallDeferred, RunContext, ToolDefinition
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset, ToolsetTool, WrapperToolset
from pydantic_core import SchemaValidator, core_schema

from zmqagents.conversations.messages import FRONTEND_CALL, FrontendTool

_ANY_ARGUMENTS = SchemaValidator(core_schema.any_schema())  # the page checks them


@dataclass
class FrontendTools(AbstractCapability[Any]):
    """Adds a page's tools to one run."""

    tools: Sequence[FrontendTool]

    def get_ordering(self) -> CapabilityOrdering:
        """Place this capability outermost, where the agent's tools have their final names."""
        return CapabilityOrdering(position="outermost")

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        """Return the agent's tools and the page's."""
        return _WithFrontendTools(toolset, self.tools)


@dataclass
class _WithFrontendTools(WrapperToolset[Any]):
    tools: Sequence[FrontendTool]

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, ToolsetTool[Any]]:
        """Return the agent's tools and the page's. The agent's win a name clash, even while ``prepare`` hides them."""
        own = await super().get_tools(ctx)
        taken = set(own)
        self.wrapped.apply(lambda leaf: taken.update(leaf.tools if isinstance(leaf, FunctionToolset) else ()))
        offered = {tool.name: self._tool_of(tool) for tool in self.tools if tool.name not in taken}
        return {**own, **offered}

    def _tool_of(self, tool: FrontendTool) -> ToolsetTool[Any]:
        schema = tool.parameters or {"type": "object", "properties": {}}
        definition = ToolDefinition(name=tool.name, description=tool.description, parameters_json_schema=schema)
        return _FrontendTool(toolset=self, tool_def=definition, max_retries=1, args_validator=_ANY_ARGUMENTS)

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        if isinstance(tool, _FrontendTool):
            raise CallDeferred(metadata=json.loads(FRONTEND_CALL))  # which becomes the request's text
        return await super().call_tool(name, tool_args, ctx, tool)


class _FrontendTool(ToolsetTool[Any]):
    pass
