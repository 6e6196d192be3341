"""Searches the values inside a message, and the types inside an annotation."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any, get_args, get_origin

from pydantic import BaseModel
from typing_extensions import is_typeddict

from zmqagents.runtime.serialization.annotations import alias_value, field_annotations, unwrap
from zmqagents.runtime.serialization.names import is_class


def children(value: Any) -> Iterable[tuple[Any, Any]]:
    """The values directly inside ``value``, each with its field name, key or index."""
    if isinstance(value, (list, tuple, set, frozenset, deque)):
        return enumerate(value)
    if isinstance(value, Mapping):
        return value.items()
    if isinstance(value, BaseModel):
        fields = vars(value)
        return [*[(name, fields.get(name)) for name in sent_fields(type(value))], *(value.model_extra or {}).items()]
    if dataclasses.is_dataclass(value):
        return ((field.name, getattr(value, field.name, None)) for field in dataclasses.fields(value))
    return ()


@lru_cache(maxsize=4096)
def sent_fields(cls: Any) -> tuple[str, ...]:
    """The names of a model's fields, without the excluded ones."""
    return tuple(name for name, info in cls.model_fields.items() if not info.exclude)


def find(value: Any, matches: Callable[[Any], object]) -> list[str] | None:
    """The path to the first value or key that matches; None if there is none."""
    if matches(value):
        return []
    for place, child in children(value):
        path = [] if matches(place) else find(child, matches)
        if path is not None:
            is_field = isinstance(place, str) and not isinstance(value, Mapping)
            return [place if is_field else f"[{place!r:.80}]", *path]
    return None


def mentions(annotation: Any, matches: Callable[[type[Any]], bool]) -> bool:
    """Whether a class that matches occurs in the annotation, in its metadata, or in the fields of its classes."""
    seen: dict[int, Any] = {}  # the values keep their ids from being reused
    pending = [annotation]
    while pending:
        node = pending.pop()
        if id(node) in seen:
            continue
        seen[id(node)] = node
        if matches(node if is_class(node) else type(node)):
            return True
        pending += [get_origin(node), unwrap(node)[0], alias_value(node), *get_args(node)]
        if is_class(node):
            pending += _field_types(node)
    return False


def _field_types(cls: type[Any]) -> Iterable[Any]:
    if issubclass(cls, BaseModel):
        return [part for info in cls.model_fields.values() for part in (info.annotation, *info.metadata)]
    if dataclasses.is_dataclass(cls) or is_typeddict(cls) or issubclass(cls, tuple):
        return field_annotations(cls).values()
    return ()
