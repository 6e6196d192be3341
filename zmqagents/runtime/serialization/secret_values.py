"""Restores what pydantic replaces when it dumps JSON: the values of secrets, and lone surrogates in keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pydantic import Secret, SecretBytes, SecretStr
from pydantic_core import to_jsonable_python

from zmqagents.runtime.serialization.walk import find, mentions

MASK = "**********"
REPLACED_SURROGATE = "\ufffd" * 3

SECRETS = (SecretStr, SecretBytes, Secret)


def declares_secret(annotation: Any) -> bool:
    """Whether values of this type may contain a secret."""
    return mentions(annotation, lambda cls: issubclass(cls, SECRETS))


def holds_secret(value: Any) -> bool:
    """Whether the value contains a secret."""
    return find(value, lambda item: isinstance(item, SECRETS)) is not None


def dump_revealed(dump: Callable[..., Any], *, has_secrets: bool) -> Any:
    """The result of pydantic's ``dump(mode="json")``, with the real values."""
    data = dump(mode="json")
    return _reveal(data, dump(mode="python", fallback=None)) if has_secrets or _has_replaced_key(data) else data


def _has_replaced_key(data: Any) -> bool:
    if type(data) is dict:
        return REPLACED_SURROGATE in "".join(data) or any(map(_has_replaced_key, data.values()))
    return type(data) is list and any(map(_has_replaced_key, data))


def _reveal(data: Any, original: Any) -> Any:
    """``data`` and ``original`` have one structure, except where a custom serializer has changed it."""
    if isinstance(original, SECRETS):
        return to_jsonable_python(original.get_secret_value()) if data in (MASK, str(original)) else data
    if type(data) is list and hasattr(original, "__len__") and len(data) == len(original):
        return list(map(_reveal, data, original))
    if type(data) is not dict or not isinstance(original, dict):
        return data
    if any(REPLACED_SURROGATE in name for name in data):
        return {name: _reveal(_dumped(item), item) for name, item in original.items()}
    if len(data) != len(original):
        return data
    pairs = zip(data.items(), original.values(), strict=True)
    return {name: _reveal(item, original.get(name, by_position)) for (name, item), by_position in pairs}


def _dumped(item: Any) -> Any:
    """As pydantic dumps it, but with the keys of dictionaries unchanged."""
    if isinstance(item, dict):
        return {name: _dumped(inner) for name, inner in item.items()}
    return list(map(_dumped, item)) if isinstance(item, (list, tuple)) else to_jsonable_python(item)
