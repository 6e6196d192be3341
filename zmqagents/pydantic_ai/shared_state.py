"""Shares the fields of ``deps.state`` with a client.

A tool changes them in place, or returns AG-UI's state events, as it does for Pydantic AI's own AG-UI adapter. Events
are read from the run's messages as JSON data, so a replayed tool has the same effect. As in that adapter, they don't
change ``deps`` until the next turn.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar, get_args, get_origin, get_type_hints

from pydantic import BaseModel
from pydantic_ai import Agent, AgentRunResult, RunContext
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.messages import ModelMessage, ToolReturnPart

from zmqagents.conversations import TurnContext
from zmqagents.conversations.messages import to_json
from zmqagents.errors import ConfigError


def state_model_of(deps_type: Any) -> type[BaseModel] | None:
    """Return the model of ``deps.state``; None if that is a dictionary. Raises ConfigError."""
    annotation = get_type_hints(get_origin(deps_type) or deps_type).get("state")
    if isinstance(annotation, TypeVar):  # of StateDeps[Model], or of a subclass of that
        generics = (deps_type, *getattr(deps_type, "__orig_bases__", ()))
        annotation = next((argument for generic in generics for argument in get_args(generic)), None)
    if (get_origin(annotation) or annotation) is dict:
        return None
    if not isinstance(annotation, type) or not issubclass(annotation, BaseModel):
        raise ConfigError("shared_state= needs an agent with deps_type=StateDeps[Model], for a Pydantic model")
    return annotation


def deps_with_state(deps_type: Any, given: Any, values: Mapping[str, Any]) -> Any:
    """Return the run's ``deps`` with these values in their state. ``given`` is from the host's options, or None."""
    model = state_model_of(deps_type)
    # The options may return one object for all conversations.
    fields = copy.deepcopy({**({} if given is None else _fields_of(given.state)), **values})
    state = fields if model is None else model.model_validate(fields, by_name=True)
    deps = deps_type(state=state) if given is None else copy.copy(given)
    deps.state = state
    return deps


def _fields_of(state: Any) -> dict[str, Any]:
    """Return the values by the names that a client uses."""
    aliases = {name: field.alias for name, field in getattr(type(state), "model_fields", {}).items()}
    return {aliases.get(name) or name: value for name, value in dict(state).items()}


@dataclass
class StateSharing(AbstractCapability[Any]):
    """Passes the state to the turn after each round of tools."""

    turn: TurnContext
    _in_deps: dict[str, Any] = field(default_factory=dict, init=False)
    """The shared fields of ``deps.state`` after the previous round."""

    async def before_node_run(self, ctx: RunContext[Any], *, node: Any) -> Any:
        """Share the state before each node. A request to the model has the results of the last round."""
        await self._share(ctx, node.request if Agent.is_model_request_node(node) else None)
        return node

    async def after_run(self, ctx: RunContext[Any], *, result: AgentRunResult[Any]) -> AgentRunResult[Any]:
        """Share the final state. Tools may have run beside the output tool, or beside a call that waits."""
        await self._share(ctx, result.all_messages()[-1])
        return result

    async def _share(self, ctx: RunContext[Any], message: ModelMessage | None) -> None:
        values = self.turn.shared_state
        for event in _state_events(message):
            values = {**values, **event["snapshot"]} if "snapshot" in event else self._patched(values, event["delta"])
        fields = _fields_of(ctx.deps.state)
        in_deps = {key: to_json(value) for key, value in fields.items() if key in self.turn.shared_keys}
        # A tool may change `deps` and also describe that in an event, so the changed fields prevail.
        changed = dict(item for item in in_deps.items() if item not in self._in_deps.items())
        if any(self.turn.shared_state[key] != self._in_deps[key] for key in changed.keys() & self._in_deps.keys()):
            text = "a change of deps.state overwrites that of an earlier state event: use only one of the two"
            self.turn.warn_once("state events", text, name="state-event-overwritten")
        self._in_deps = in_deps
        await self.turn.share({**values, **changed})

    def _patched(self, values: dict[str, Any], delta: list[dict[str, Any]]) -> dict[str, Any]:
        import jsonpatch  # noqa: PLC0415 - earlier installations lack it, and need it only here

        prefixes = tuple(f"/{key}/" for key in self.turn.shared_keys)
        try:
            return dict(
                jsonpatch.apply_patch(
                    values, [operation for operation in delta if f"{operation['path']}/".startswith(prefixes)]
                )
            )
        except (jsonpatch.JsonPatchException, jsonpatch.JsonPointerException) as error:  # a page would skip it too
            self.turn.warn_once(
                "state delta",
                f"a tool's STATE_DELTA doesn't apply, and is skipped: {error!s:.200}",
                name="state-delta-skipped",
            )
            return values


def _state_events(message: ModelMessage | None) -> Iterator[dict[str, Any]]:
    for part in () if message is None else message.parts:
        if isinstance(part, ToolReturnPart):
            attached = to_json(part.metadata or part.content)
            for event in attached if isinstance(attached, list) else [attached]:
                match event:
                    case {"type": "STATE_SNAPSHOT", "snapshot": dict()} | {"type": "STATE_DELTA", "delta": list()}:
                        yield event
