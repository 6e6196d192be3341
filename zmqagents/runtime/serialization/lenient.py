"""Lets workers of the drop-in exchange dataclasses whose values contradict their annotations, as AutoGen's do.

AutoGen checks no field, and refuses ``str | None``, so its programs put None into a ``str`` field. Such a message is
written unchecked (``tagged/unchecked.py``), if the usual codecs can't deliver it, and its receiver lists that form.
Plain JSON, such as that of an HTTP client, is still validated.

Rejected: AutoGen's own serializer. It turns tuples into lists, and enums and numeric keys into strings, in silence.
"""

from __future__ import annotations

import dataclasses
from functools import lru_cache
from typing import Any

from zmqagents._tasks import raise_if_interrupted
from zmqagents.runtime.autogen_compat import DataclassJsonMessageSerializer
from zmqagents.runtime.serialization import content_types, json_text
from zmqagents.runtime.serialization.annotations import dataclass_annotations
from zmqagents.runtime.serialization.serializer import unwritable
from zmqagents.runtime.serialization.shape import bounded, split
from zmqagents.runtime.serialization.tagged import compiler
from zmqagents.runtime.serialization.tagged.unchecked import UNCHECKED
from zmqagents.runtime.serialization.unset import unset_tree


@lru_cache(maxsize=1_024)
def is_autogen_dataclass(cls: Any) -> bool:
    """Return whether the class is a dataclass that AutoGen has a serializer for."""
    if not dataclasses.is_dataclass(cls):
        return False
    try:
        DataclassJsonMessageSerializer(cls)  # type: ignore[arg-type]
    except ValueError:  # it has a union or a nested class
        return False
    return True


def has_undeclared_none(message: Any) -> bool:
    """Return whether a field holds None against its annotation.

    Pydantic writes None in place of a datetime, a UUID or a Decimal, so that only the receiver would refuse it.
    """
    cls: Any = type(message)
    return any(getattr(message, name, dataclasses.MISSING) is None for name in _fields_without_none(cls))


@lru_cache(maxsize=1_024)
def _fields_without_none(cls: Any) -> list[str]:
    hints = dataclass_annotations(cls)
    return [name for name, hint in hints.items() if not compiler.shape_of(hint, in_model=False).accepts(None)]


def is_unchecked(content_type: str, payload: bytes) -> bool:
    """Return whether a payload that has been decoded was written by ``write_unchecked``."""
    if content_type != content_types.TAGGED_JSON:
        return False
    return split(json_text.decode(payload).get("types"))[0] == UNCHECKED


def write_unchecked(message: Any) -> bytes:
    """Return a dataclass as tagged JSON, whatever its annotations say. Raises SerializationError."""
    cls: Any = type(message)
    try:
        data, tables = compiler.unchecked_instance_of(cls).dump(message, binary=False)
        return compiler.write(data, [UNCHECKED, tables], unset_tree(message))
    except BaseException as error:  # noqa: BLE001 - the class may raise anything
        raise_if_interrupted(error)
        raise unwritable(message, error) from bounded(error)
