"""Finds the keys of a graph's state that its developer has published.

A graph's input and output are its whole state by default, with whatever the nodes note there. So only a schema that the
developer has written for the input or the output declares keys. The argument and the result of an ``@entrypoint`` are
no state, nor is a structured response.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, get_origin

from langgraph.graph.state import CompiledStateGraph

from zmqagents.conversations import TurnResponse
from zmqagents.conversations.adapter import DeclaredKeys
from zmqagents.langgraph.internals import ROOT
from zmqagents.langgraph.tasks import Graph

_GENERATING_PACKAGES = ("deepagents", "langchain", "langgraph")  # as `create_agent` derives its schemas from the state


class StateOutput(dict[str, Any]):
    """The output that ``response_of`` makes of the state. It stays private if an override passes it on."""


@dataclass(frozen=True)
class DeclaredResponse(TurnResponse):
    """A response whose output is a dictionary, but not the graph's state. Only its stored form has the mark."""

    is_declared: bool = False


def has_state_keys(graph: Graph) -> bool:
    """Return whether the graph's input and output are keys of its state, as also for ``StateGraph(dict)``."""
    if not isinstance(graph, CompiledStateGraph):
        return False
    if ROOT not in graph.channels:
        return True
    annotation = graph.channels[ROOT].ValueType
    cls = get_origin(annotation) or annotation
    return isinstance(cls, type) and issubclass(cls, Mapping)


def declared_keys_of(graph: Graph) -> DeclaredKeys | None:
    """Return the keys in the graph's own input and output schemas; None unless it ``has_state_keys``."""
    if not isinstance(graph, CompiledStateGraph) or not has_state_keys(graph):
        return None
    builder = graph.builder

    def keys_of(schema: type[Any]) -> set[str]:
        if schema is builder.state_schema or schema.__module__.partition(".")[0] in _GENERATING_PACKAGES:
            return set()
        return set(builder.schemas[schema]) - {"messages", ROOT}

    return DeclaredKeys(keys_of(builder.input_schema), keys_of(builder.output_schema))
