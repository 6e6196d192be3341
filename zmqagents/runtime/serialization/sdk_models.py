"""Stores the responses of model providers' SDKs as step results, without validating them.

The SDKs of OpenAI and Anthropic build their Pydantic models without validation, so that new values and other providers
work. Such a response may contradict its annotations, and then can't be stored as a message. Nor can the SDK rebuild it
from JSON, which would turn the application's ``parsed`` model into a dictionary.

So each SDK model is *unpacked* into its class key and its field values, which tagged JSON can store. The application's
own classes, inside a response or around it, are still validated.

The same form keeps a result whose validators would change it again, and which would be refused as a message.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Any

from pydantic import BaseModel, RootModel

from zmqagents.errors import SerializationError
from zmqagents.runtime.serialization.annotations import children, find
from zmqagents.runtime.serialization.names import (
    choose,
    class_key,
    is_structured,
    loaded_by_key,
    may_have_moved,
    subclasses,
)
from zmqagents.runtime.serialization.pydantic_models import excludes_required_field
from zmqagents.runtime.serialization.review import check_unchanged
from zmqagents.runtime.serialization.rows import is_table
from zmqagents.runtime.serialization.shape import UnfitError, bounded
from zmqagents.runtime.serialization.validators import holds_validators

_construct = vars(BaseModel)["model_construct"].__func__  # the SDKs' override would convert the values again


@dataclasses.dataclass
class UnpackedModel:
    """An SDK's model, or a dataclass or model that contains one. Journals store this class's name and fields."""

    key: str
    fields: dict[str, Any]
    extra: dict[str, Any]
    fields_set: list[str]
    is_of_sdk: bool
    """Whether it is built without validation."""


class Unpacking(Enum):
    """What ``unpack`` applies to. Each choice keeps more values as they are, but checks fewer against a new class."""

    SDK_MODELS = auto()
    ALL = auto()
    """All models and dataclasses. They are validated, and then get their stored values back."""
    ALL_UNVALIDATED = auto()
    """The same, for validators that reject their own results, and for root models."""


def is_sdk_class(cls: type[Any]) -> bool:
    """Return whether ``cls`` is a model with its own constructor that skips validation, as the SDKs' models are."""
    return issubclass(cls, BaseModel) and getattr(cls.model_construct, "__func__", None) is not _construct


def holds_sdk_model(value: Any) -> bool:
    """Return whether the value is or contains a model of an SDK."""
    return find(value, lambda item: is_sdk_class(type(item))) is not None


def _parsed_fields(value: Any) -> dict[str, Any]:
    """Return the fields that an SDK has added to a response and excludes from dumps, such as ``parsed_output``."""
    names = getattr(type(value), "__api_exclude__", None)
    if not isinstance(names, set):  # a property only relays the exclusions of the models inside
        return {}
    return {name: vars(value)[name] for name in names if vars(value).get(name) is not None}


def _count_parsed(value: Any) -> int:
    return len(_parsed_fields(value)) + sum(_count_parsed(child) for _, child in children(value))


def has_lost_parsed_output(value: Any, decoded: Any) -> bool:
    """Return whether ``decoded``, the result of serializing ``value`` as a message, lacks an SDK's parsed output."""
    try:
        return decoded != value and _count_parsed(decoded) < _count_parsed(value)
    except Exception:  # noqa: BLE001 - a class with its own serializer may hold a cycle, or arrays
        return False


def unpackings_for(value: Any) -> list[Unpacking]:
    """Return the choices to try for a value, in order."""
    return list(Unpacking) if holds_validators(value) else [Unpacking.SDK_MODELS, Unpacking.ALL]


def check_repacked(value: Any, decoded: Any, unpacking: Unpacking) -> None:
    """Raise SerializationError if ``decoded``, which a replay would get, isn't what was unpacked."""
    if has_lost_parsed_output(value, decoded):  # ``unpack`` skips subclasses of ``dict``
        raise SerializationError("a response would lose its parsed output, unless it is in a list, tuple or dict")
    if unpacking is Unpacking.SDK_MODELS and decoded != value:  # as when a serializer of ``parsed`` omits something
        raise SerializationError("a replay would get another value")
    if holds_validators(value):
        try:
            check_unchanged(value, decoded)
        except UnfitError as error:
            raise SerializationError(str(error)) from None


def unpack(value: Any, unpacking: Unpacking) -> Any:
    """Return ``value`` with an ``UnpackedModel`` in place of each chosen object, and of each object around one."""
    cls, inner = type(value), partial(unpack, unpacking=unpacking)
    if not _is_unpacked(value, unpacking):
        return _map_items(inner, value)
    if not isinstance(value, BaseModel):
        return UnpackedModel(class_key(cls), inner(dict(children(value))), {}, [], is_of_sdk=False)
    # An SDK creates ``Model[T]`` during a request, so the process that replays the step may only have ``Model``.
    key = class_key(cls).partition("[")[0]
    fields = {name: item for name, item in children(value) if name in cls.model_fields} | _parsed_fields(value)
    extra = value.model_extra or {}
    skips_validation = is_sdk_class(cls) or unpacking is Unpacking.ALL_UNVALIDATED
    return UnpackedModel(key, inner(fields), inner(extra), sorted(value.model_fields_set), skips_validation)


def _is_unpacked(value: Any, unpacking: Unpacking) -> bool:
    if not is_structured(type(value)) or is_table(type(value)):  # unpacked, a row's expired fields would become None
        return False
    if unpacking is Unpacking.ALL_UNVALIDATED and excludes_required_field(type(value)):  # a replay would lack it
        return is_sdk_class(type(value))
    if isinstance(value, RootModel):
        return unpacking is Unpacking.ALL_UNVALIDATED
    return unpacking is not Unpacking.SDK_MODELS or holds_sdk_model(value)


def repack(value: Any) -> Any:
    """Return the value that ``unpack`` was given. Raises SerializationError if a class is missing or has changed."""
    if not isinstance(value, UnpackedModel):
        return _map_items(repack, value)
    fields, extra = repack(value.fields), repack(value.extra)
    try:
        return _build(value, fields, extra)
    except Exception as error:  # noqa: BLE001 - the application's constructors and validators may raise anything
        raise SerializationError(f"{value.key!r} can't be rebuilt: {bounded(error)}") from None


def _build(unpacked: UnpackedModel, fields: dict[str, Any], extra: dict[str, Any]) -> Any:
    cls = _class_of(unpacked)
    if unpacked.is_of_sdk:
        built = _construct(cls, set(unpacked.fields_set), **fields)
        if extra:
            built.model_extra.update(extra)
        return built
    if issubclass(cls, BaseModel):
        built = cls.model_validate(fields | extra, by_alias=False, by_name=True)
        built.model_fields_set.intersection_update(unpacked.fields_set)
    else:
        built = cls(
            **{
                field.name: fields[field.name]
                for field in dataclasses.fields(cls)
                if field.init and field.name in fields
            }
        )
    # Validators and ``__post_init__`` have run a second time, and may have changed the values again.
    for name in fields.keys() & dict(children(built)):
        object.__setattr__(built, name, fields[name])
    return built


def _class_of(unpacked: UnpackedModel) -> Any:
    """Return the loaded class, which may have moved to another module. Nothing is imported."""
    if is_structured(found := loaded_by_key(unpacked.key)):
        return found
    module, _, name = unpacked.key.partition(":")
    namesakes = [cls for cls in subclasses(object) if cls.__qualname__ == name and is_structured(cls)]
    # The application's ``Message`` must not stand in for that of an SDK that isn't imported yet.
    moved = [cls for cls in namesakes if may_have_moved(cls, module) and is_sdk_class(cls) == unpacked.is_of_sdk]
    if (found := choose(moved, unpacked.key)) is None:
        raise LookupError("its class is not loaded")
    return found


def _map_items(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply ``function`` to the items of a dictionary, list or tuple. Any other value is returned unchanged."""
    if type(value) is dict:
        return {key: function(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return getattr(value, "_make", type(value))(map(function, value))
    return value
