"""The private names of Pydantic AI that the adapter needs. Importing this module checks that they exist."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pydantic_ai
from pydantic_ai import Agent
from pydantic_ai._enqueue import PendingMessage
from pydantic_ai.capabilities import Hooks
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.tool_manager import ToolManager

# ruff: noqa: SLF001

__all__ = ["PendingMessage", "has_output_validators", "judges_responses", "registered_hooks"]


def has_output_validators(agent: Agent[Any, Any]) -> bool:
    """Whether any function has the decorator ``output_validator``."""
    return bool(agent._output_validators)


def registered_hooks(hooks: Hooks[Any]) -> Iterable[str]:
    """The names of the capability's methods for which it has functions."""
    return [name for name, entries in hooks._registry.items() if entries]


def judges_responses(owner: Any) -> bool:
    """Whether a ``FallbackModel``, ``ModelFallback`` or ``RetryOnModelErrors`` may reject a complete response."""
    if not hasattr(owner, "_predicates"):  # before the two capabilities were added
        return bool(owner._response_handlers)
    return bool(owner._predicates.response_handlers or owner._predicates.content_filter)


def check() -> None:
    """Raises ImportError if a name is missing."""
    try:
        has_output_validators(Agent())
        registered_hooks(Hooks())
        judges_responses(FallbackModel(TestModel()))
        _ = ToolManager.resolve_deferred_tool_calls, ToolManager.__dataclass_fields__["failed_tools"]
    except (AttributeError, KeyError) as error:
        raise ImportError(f"zmqagents doesn't support Pydantic AI {pydantic_ai.__version__}: {error!r}") from error


check()
