"""Activates the hooks of the frameworks that the application has imported. This imports no other framework."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from importlib import import_module
from typing import TypeAlias

from zmqagents._platform.threads import in_own_pool
from zmqagents.conversations.context import TurnContext

Hook: TypeAlias = Callable[[TurnContext], AbstractAsyncContextManager[None] | None]

_HOOKS = {
    "agent_framework": "zmqagents.agent_framework.steps",
    "agents.run_context": "zmqagents.openai_agents.functions",  # many applications have their own module "agents"
    "autogen_agentchat": "zmqagents.agentchat.functions",
    "autogen_core": "zmqagents.conversations.functions.core_tools",
    "langchain_core": "zmqagents.conversations.functions.langchain",
    "pydantic_ai": "zmqagents.pydantic_ai.steps",
}
"""The modules that have a ``record_function``, by a module which shows that the application uses their framework."""
_PACKAGES = {"autogen_ext", *(module.partition(".")[0] for module in _HOOKS)}

_loaded: dict[str, Hook] = {}
_threaded: set[str] = set()


def is_of_framework(value: object) -> bool:
    """Return whether a framework defines the value's class or one of its bases."""
    return any(cls.__module__.partition(".")[0] in _PACKAGES for cls in type(value).__mro__)


def _unloaded() -> list[str]:
    return [framework for framework in _HOOKS if sys.modules.get(framework) and framework not in _loaded]


async def _hook_in(name: str) -> Hook:
    """Import a module in a thread, since an adapter imports much of its framework, and return its hook."""
    module = sys.modules.get(name)
    if module is None or name in _threaded:  # another call's thread may not have finished it
        _threaded.add(name)
        module = await in_own_pool(import_module, name)
    hook: Hook = module.record_function
    return hook


async def load_hooks() -> None:
    """Import the hooks that are missing. Raises ImportError for a framework's version that they don't support."""
    while unloaded := _unloaded():  # a hook's module may import another framework
        _loaded[unloaded[0]] = await _hook_in(_HOOKS[unloaded[0]])


@asynccontextmanager
async def recording_agents(turn: TurnContext) -> AsyncIterator[None]:
    """Make the model calls and tool calls in the block steps of this turn."""
    await load_hooks()
    active = dict(_loaded)
    async with AsyncExitStack() as stack:
        for hook in active.values():
            if (block := hook(turn)) is not None:
                await stack.enter_async_context(block)
        try:
            yield
        finally:
            for framework in filter(sys.modules.get, _HOOKS.keys() - active.keys()):
                await turn.unrecorded(
                    f"the calls of {framework}", "import it at the top of a module, not in a function"
                )
