"""What an agent's ``output_type`` and capabilities say about how its run can end."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, get_args

from pydantic_ai import DeferredToolRequests, RunContext, TextOutput
from pydantic_ai.capabilities import (
    AbstractCapability,
    HandleDeferredToolCalls,
    Hooks,
    RaiseContentFilterError,
    WrapperCapability,
)

from zmqagents.pydantic_ai.compat import (
    FALLBACK_CAPABILITIES,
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
    """Whether a run can end with requests."""
    return any(member is DeferredToolRequests for member in _members_of(output_type))


def _members_of(output_type: Any) -> Iterator[Any]:
    yield output_type
    for member in output_type if isinstance(output_type, Sequence) else get_args(output_type):
        if not isinstance(member, str):  # of a Literal
            yield from _members_of(member)


def capabilities_of(root: AbstractCapability[Any] | None) -> list[AbstractCapability[Any]]:
    """Those that a run's root capability combines."""
    found: list[AbstractCapability[Any]] = []
    if root is not None:
        root.apply(found.append)
    return found


def may_reject_text(ctx: RunContext[Any], output_type: Any) -> bool:
    """Whether a validator, an output function or a hook sees the text before the caller of ``Agent.run`` does."""
    if ctx.agent is not None and has_output_validators(ctx.agent):
        return True
    has_text_function = any(isinstance(member, TextOutput) for member in _members_of(output_type))
    return has_text_function or any(map(_is_guard, capabilities_of(ctx.root_capability)))


def handles_deferred_calls(capability: AbstractCapability[Any]) -> bool:
    """Whether it may answer requests within the run."""
    is_built_in = isinstance(_unwrapped(capability), HandleDeferredToolCalls)
    return is_built_in or "handle_deferred_tool_calls" in _own_hooks(capability)


def _is_guard(capability: AbstractCapability[Any]) -> bool:
    inner = _unwrapped(capability)
    if isinstance(inner, FALLBACK_CAPABILITIES) and judges_responses(inner):
        return True
    return isinstance(inner, RaiseContentFilterError) or not _GUARDS.isdisjoint(_own_hooks(capability))


def _own_hooks(capability: AbstractCapability[Any]) -> set[str]:
    """The methods that the application has given it."""
    own = [cls for cls in type(capability).__mro__ if not cls.__module__.startswith(("pydantic_ai.", "zmqagents."))]
    names = {name for cls in own for name in vars(cls)}
    if isinstance(capability, WrapperCapability):
        names |= _own_hooks(capability.wrapped)
    if isinstance(capability, Hooks):
        names.update(registered_hooks(capability))
    return names


def _unwrapped(capability: AbstractCapability[Any]) -> AbstractCapability[Any]:
    return _unwrapped(capability.wrapped) if isinstance(capability, WrapperCapability) else capability
