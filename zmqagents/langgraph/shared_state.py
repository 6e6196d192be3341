"""Reads, validates and writes the keys of a graph's state that a client shares."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, NotRequired, Required, cast, get_args, get_origin, get_type_hints

import msgspec
from langgraph.channels import BinaryOperatorAggregate, LastValue
from langgraph.graph.state import CompiledStateGraph
from langgraph.types import Command
from pydantic import BaseModel, PydanticUserError, TypeAdapter, ValidationError

from zmqagents.conversations import TurnContext
from zmqagents.conversations.objects import copied
from zmqagents.conversations.shared_state import check_fields, refusal
from zmqagents.errors import SharedStateError
from zmqagents.langgraph import internals
from zmqagents.langgraph.blobs import Blob
from zmqagents.langgraph.inputs import input_keys_of
from zmqagents.langgraph.saver import TurnSaver
from zmqagents.langgraph.tasks import Graph


def shareable_keys_of(graph: Graph) -> set[str]:
    """Return the keys whose values a checkpoint holds. With ``messages``, a client could forge any role's."""
    keys = set(graph.builder.channels if isinstance(graph, CompiledStateGraph) else ()) - {"messages", internals.ROOT}
    return {key for key in keys if isinstance(graph.channels.get(key), LastValue | BinaryOperatorAggregate)}


def values_in(graph: Graph, state: Any, keys: Collection[str]) -> dict[str, Any]:
    """Return the values of these keys in a conversation's state. No other key is decoded."""
    saver: TurnSaver = internals.with_state_types(graph, TurnSaver(serde=getattr(graph.checkpointer, "serde", None)))
    records = (state or {}).get("checkpoints", {}).get("", ())
    values: Mapping[str, Any] = next((record["values"] for record in reversed(records) if "checkpoint" in record), {})
    files = {key: Blob.of_file(encoded, key) for key, encoded in (state or {}).get("files", {}).items()}
    return {key: saver.loaded(Blob.restored(values[key], files)) for key in keys if key in values}


def with_client_state(graph: Graph, given: Any, turn: TurnContext) -> Any:
    """Return the graph's input, or its resumption, with the values that the client has changed."""
    if turn.shared_keys and not turn.is_trusted and isinstance(turn.input.data, dict):  # it may set them too
        validated(graph, {key: value for key, value in turn.input.data.items() if key in turn.shared_keys})
    values = validated(graph, copied(turn.client_state)) if turn.client_state else {}
    if ignored := sorted(turn.client_state.keys() - values.keys()):
        turn.warn_once(
            "read-only state",
            f"a client's changes to {ignored} are ignored, since those are not input keys",
            name="shared-state-ignored",
        )
    if not values:
        return given
    # A client sends whole values, which a reducer would append to the old ones. An empty channel ignores the marker.
    reduced = [key for key in values if isinstance(graph.channels[key], BinaryOperatorAggregate)]
    values |= {key: {"__overwrite__": values[key]} for key in values_in(graph, turn.state, reduced)}
    return {**values, **dict(given)} if turn.input.answers is None else replace(given or Command(), update=values)


def validated(graph: Graph, values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert JSON data to the types in the graph's input schema, without other keys. Raises SharedStateError."""
    schema = cast("Any", graph).builder.input_schema
    if isinstance(schema, type) and issubclass(schema, BaseModel):
        check_fields(schema, values)
    hints = get_type_hints(schema, include_extras=True)
    return {key: _as_type(key, value, hints[key]) for key, value in values.items() if key in input_keys_of(graph)}


def _as_type(key: str, value: Any, hint: Any) -> Any:
    if get_origin(hint) in (Required, NotRequired):
        [hint] = get_args(hint)
    try:
        try:
            return TypeAdapter(hint).validate_python(value)
        except PydanticUserError:  # it has no schema for this class, such as a msgspec Struct
            return msgspec.convert(value, hint, dec_hook=lambda cls, data: TypeAdapter(cls).validate_python(data))
    except ValidationError as error:
        raise refusal(error.errors(), key) from None
    except msgspec.ValidationError as error:
        raise SharedStateError(f"state.{key}: {error}") from None
