"""Records which fields of pydantic models were never set, so that ``exclude_unset`` works at the receiver.

Their values are still sent: a default may come from a factory, and a peer in another language has no defaults.
The *unset tree* mirrors the message: ``{"": [names of unset fields], field or position: tree}``.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from types import NoneType
from typing import Any

from pydantic import BaseModel

from zmqagents.runtime.serialization.walk import children, sent_fields

_HERE = ""
# Sets are among them because their order differs at the receiver.
_LEAVES = frozenset({str, int, float, bool, bytes, NoneType, datetime, set, frozenset})


def unset_tree(value: Any) -> dict[str, Any]:
    """The unset tree; empty if every field was set."""
    try:
        return _tree(value)
    except RecursionError:  # a cycle, which a custom serializer may break
        return {}


def _tree(value: Any) -> dict[str, Any]:
    tree: dict[str, Any] = {}
    if isinstance(value, BaseModel):
        given = value.model_fields_set
        if unset := [name for name in sent_fields(type(value)) if name not in given]:
            tree[_HERE] = unset
    for place, child in _places(value):
        if type(child) not in _LEAVES and place != _HERE and (subtree := _tree(child)):
            tree[str(place)] = subtree
    return tree


def restore_unset(value: Any, tree: Any) -> None:
    """Mark the fields as unset again. Places that the receiver's classes don't have are skipped."""
    if not tree:
        return
    if isinstance(value, BaseModel):
        value.model_fields_set.difference_update(tree.get(_HERE, ()))
    if tree.keys() != {_HERE}:
        for place, child in _places(value):
            if place != _HERE:
                restore_unset(child, tree.get(str(place)))


def _places(value: Any) -> Iterable[tuple[Any, Any]]:
    if type(value) is list:
        return () if _LEAVES.issuperset(map(type, value)) else enumerate(value)
    if isinstance(value, dict):
        return enumerate(value.values())
    return children(value)
