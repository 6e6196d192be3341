"""What an agent's ``output_type`` and capabilities say about how its run can end, and what a replay skips."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from typing import Any, get_args

from pydantic_ai import DeferredToolRequests, NativeOutput, PromptedOutput, RunContext, TextOutput
from pydantic_ai.capabilities import (
    AbstractCapability,
    HandleDeferredToolCalls,
    Hooks,
    RaiseContentFilterError,
    WrapperCapability,
)
from pydantic_ai.messages import ModelRequest

from zmqagents.pydantic_ai.compat import (
    FALLBACK_CAPABILITIES,
    STATE_CLASS,
    has_output_validators,
    judges_responses,
    registered_hooks,
)

_GUARDS = {
    "after_model_request",
    "wrap_model_request",
    "before_output_validate",
    "after_output_validate",
    "wrap_output_validate",
    "before_output_process",
    "after_output_process",
    "wrap_output_process",
    "after_run",
    "wrap_run_event_stream",
}
"""The hooks that can reject or rewrite a model's text."""


def can_defer(output_type: Any) -> bool:
    """Return whether a run can end with requests."""
    return any(member is DeferredToolRequests for member in _members_of(output_type))


def _members_of(output_type: Any) -> Iterator[Any]:
    yield output_type
    for member in output_type if isinstance(output_type, Sequence) else get_args(output_type):
        if not isinstance(member, str):  # of a Literal
            yield from _members_of(member)


def capabilities_of(root: AbstractCapability[Any] | None) -> list[AbstractCapability[Any]]:
    """Return the capabilities that a run's root capability combines."""
    found: list[AbstractCapability[Any]] = []
    if root is not None:
        root.apply(found.append)
    return found


def may_reject_text(ctx: RunContext[Any], output_type: Any) -> bool:
    """Return whether a validator, an output function or a hook sees the text before the caller of ``Agent.run``."""
    if ctx.agent is not None and has_output_validators(ctx.agent):
        return True
    has_text_function = any(map(_passes_text_to_function, _members_of(output_type)))
    return has_text_function or any(map(_is_guard, capabilities_of(ctx.root_capability)))


def _passes_text_to_function(output: Any) -> bool:
    if isinstance(output, NativeOutput | PromptedOutput):
        return any(map(inspect.isroutine, _members_of(output.outputs)))
    return isinstance(output, TextOutput)


def asks_again(request: ModelRequest) -> bool:
    """Return whether the request tells the model that its output was rejected.

    The part's class depends on the release.
    """
    return any(part.part_kind.startswith("retry") for part in request.parts)


def handles_deferred_calls(capability: AbstractCapability[Any]) -> bool:
    """Return whether the capability may answer requests within the run."""
    is_built_in = isinstance(_unwrapped(capability), HandleDeferredToolCalls)
    return is_built_in or "handle_deferred_tool_calls" in _own_hooks(capability)


def is_loaded(ctx: RunContext[Any], capability: AbstractCapability[Any]) -> bool:
    """Return whether the capability's tools and hooks take part in the run by now."""
    return not capability.defer_loading or capability.id in ctx.loaded_capability_ids


def hook_owners(ctx: RunContext[Any], hooks: Sequence[str]) -> list[str]:
    """Return the class names of the loaded capabilities that have one of these hooks for the current tool call."""
    loaded = (capability for capability in capabilities_of(ctx.root_capability) if is_loaded(ctx, capability))
    return sorted(
        {
            type(_unwrapped(capability)).__name__
            for capability in loaded
            if _own_hooks(capability, ctx.tool_name) & set(hooks)
        }
    )


def hook_owners_of_run(ctx: RunContext[Any], hooks: Sequence[str]) -> list[AbstractCapability[Any]]:
    """Return the capabilities that have one of these hooks, and a ``for_run`` that makes an instance for each run."""
    inner = map(_unwrapped, capabilities_of(ctx.root_capability))
    return [one for one in inner if "for_run" in _own_hooks(one) and not _own_hooks(one).isdisjoint(hooks)]


def state_owners(ctx: RunContext[Any]) -> set[str]:
    """Return the names of the classes of the run's capabilities that declare a ``CapabilityState``."""
    classes = {
        cls for capability in capabilities_of(ctx.root_capability) for cls in type(_unwrapped(capability)).__mro__
    }
    return {cls.__name__ for cls in classes if STATE_CLASS in map(type, vars(cls).values())}


def _is_guard(capability: AbstractCapability[Any]) -> bool:
    inner = _unwrapped(capability)
    if isinstance(inner, FALLBACK_CAPABILITIES) and judges_responses(inner):
        return True
    return isinstance(inner, RaiseContentFilterError) or not _GUARDS.isdisjoint(_own_hooks(capability))


def _own_hooks(capability: AbstractCapability[Any], tool_name: str | None = None) -> set[str]:
    """Return the names of the methods that the application has given the capability."""
    own = [cls for cls in type(capability).__mro__ if not cls.__module__.startswith(("pydantic_ai.", "zmqagents."))]
    names = {name for cls in own for name in vars(cls)}
    if isinstance(capability, WrapperCapability):
        names |= _own_hooks(capability.wrapped, tool_name)
    if isinstance(capability, Hooks):
        names.update(registered_hooks(capability, tool_name))
    return names


def _unwrapped(capability: AbstractCapability[Any]) -> AbstractCapability[Any]:
    return _unwrapped(capability.wrapped) if isinstance(capability, WrapperCapability) else capability
