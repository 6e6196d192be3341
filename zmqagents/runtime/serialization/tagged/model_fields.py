"""Finds the settings of a pydantic model with which its own JSON doesn't validate to an equal model."""

from __future__ import annotations

from typing import Any, cast

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Json,
    PlainSerializer,
    WrapSerializer,
    WrapValidator,
)

from zmqagents.runtime.serialization.annotations import is_special
from zmqagents.runtime.serialization.walk import mentions

_SERIALIZERS = (PlainSerializer, WrapSerializer)


def only_validates(metadata: list[Any]) -> bool:
    """Whether this ``Annotated`` metadata leaves the field's JSON to its declared type."""
    return all(isinstance(m, (AfterValidator, BeforeValidator, WrapValidator)) for m in filter(is_special, metadata))


def only_serializes(metadata: list[Any]) -> bool:
    """Whether this ``Annotated`` metadata changes the field's JSON, and nothing in it changes that back."""
    special = [m for m in metadata if is_special(m) and not isinstance(m, AfterValidator)]
    return bool(special) and all(isinstance(m, _SERIALIZERS) for m in special)


def has_serializer(cls: type[BaseModel], name: str) -> bool:
    """Whether a custom serializer writes the field."""
    serializers = cls.__pydantic_decorators__.field_serializers.values()
    decorated = any({name, "*"} & set(item.info.fields) for item in serializers)
    return decorated or any(isinstance(m, _SERIALIZERS) for m in cls.model_fields[name].metadata)


def has_parser(cls: type[BaseModel], name: str) -> bool:
    """Whether a validator of the field gets its raw data, and so may undo what a serializer did."""
    validators = cls.__pydantic_decorators__.field_validators.values()
    decorated = any(item.info.mode != "after" and {name, "*"} & set(item.info.fields) for item in validators)
    return decorated or any(isinstance(m, (BeforeValidator, WrapValidator)) for m in cls.model_fields[name].metadata)


def has_model_parser(cls: type[BaseModel]) -> bool:
    """Whether a validator gets the raw data of the whole model."""
    return any(item.info.mode != "after" for item in cls.__pydantic_decorators__.model_validators.values())


def has_shadowing_alias(cls: type[BaseModel]) -> bool:
    """Whether the alias of one field is the name of another."""
    for name, info in cls.model_fields.items():
        aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
        if any(isinstance(alias, str) and alias != name and alias in cls.model_fields for alias in aliases):
            return True
    return False


def reads_own_json(cls: type[BaseModel]) -> bool:
    """Whether ``model_dump_json`` has the members that validation expects."""
    if cls.model_computed_fields and cls.model_config.get("extra") in {"allow", "forbid"}:
        return False
    if cls.model_config.get("serialize_by_alias") and any(
        info.serialization_alias not in (None, name, info.validation_alias) for name, info in cls.model_fields.items()
    ):
        return False
    return not has_shadowing_alias(cls) and not mentions(cls, lambda found: found is cast("Any", Json))
