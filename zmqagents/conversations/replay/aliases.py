"""Preserves the identity of an object that a run's data has in two places, which a replay rebuilds separately.

Otherwise a later tool would change a line of a cart through ``deps.selected``, and the cart would not show it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any, TypeAlias

from zmqagents.conversations.replay.rows import is_lazy, is_mapped
from zmqagents.conversations.replay.values import (
    MAX_ITEMS,
    MUTABLE_CONTAINERS,
    Packed,
    fields_of,
    in_fixed_order,
    is_record,
)

ValuePath: TypeAlias = tuple[Any, ...]
"""Keys, indexes and names of attributes, from the roots inwards."""


def aliases_in(roots: dict[str, Any], changed: Collection[ValuePath]) -> list[tuple[ValuePath, ValuePath]]:
    """Return each path within the changed ones whose object is also elsewhere, paired with that other path."""
    aliases: list[tuple[ValuePath, ValuePath]] = []
    first_paths: dict[int, ValuePath] = {}
    unchanged: deque[tuple[ValuePath, Any]] = deque()
    rebuilt: deque[tuple[ValuePath, Any]] = deque()
    unchanged.extend(((name,), root) for name, root in roots.items() if root is not None and not is_lazy(root))
    # A path that a replay leaves alone has the original, so those come first.
    for queue in (unchanged, rebuilt):
        while queue and len(first_paths) < MAX_ITEMS:
            path, value = queue.popleft()
            first = first_paths.setdefault(id(value), path)
            if first != path:
                if queue is rebuilt:
                    aliases.append((path, first))
                continue
            for key, member in _mutable_members(value, is_root=len(path) == 1):
                inner = (*path, key)
                (rebuilt if inner in changed else queue).append((inner, member))
    return aliases


def restore_alias(roots: dict[str, Any], path: ValuePath, first: ValuePath) -> None:
    """Make ``path`` refer to the object at ``first``.

    Does nothing if their values differ: then a change was lost, which has its own warning.
    """
    with suppress(LookupError, AttributeError, TypeError):
        owner, original = _at(roots, path[:-1]), _at(roots, first)
        copy = _at(owner, path[-1:])
        if copy is original or _data_of(copy) != _data_of(original):
            return
        if isinstance(owner, dict | list | deque):
            owner[path[-1]] = original
        else:
            object.__setattr__(owner, path[-1], original)


def _data_of(value: Any) -> Any:
    return in_fixed_order(Packed(value, extended=True).data)


def _mutable_members(value: Any, *, is_root: bool) -> Iterator[tuple[Any, Any]]:
    members: list[tuple[Any, Any]] = []
    if isinstance(value, dict):
        members = [(key, member) for key, member in list(value.items()) if type(key) in (str, int)]
    elif isinstance(value, list | deque):
        members = list(enumerate(list(value)))
    elif is_root or is_record(value):
        members = [pair for pair in fields_of(value).items() if not is_mapped(value, pair[0])]
    members = [pair for pair in members if not is_lazy(pair[1])]
    return (pair for pair in members if isinstance(pair[1], MUTABLE_CONTAINERS) or is_record(pair[1]))


def _at(value: Any, path: ValuePath) -> Any:
    for key in path:
        if is_lazy(value) or is_mapped(value, key):
            raise LookupError(key)
        value = value[key] if isinstance(value, dict | list | deque) else getattr(value, key)
    return value
