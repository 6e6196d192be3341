"""What pydantic's own JSON loses of a model: secrets, and the effects of some settings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    Json,
    PlainSerializer,
    Secret,
    SecretBytes,
    SecretStr,
    WrapSerializer,
    WrapValidator,
)
from pydantic_core import to_jsonable_python

from zmqagents.runtime.serialization.annotations import find, is_special, mentions
from zmqagents.runtime.serialization.plain_data import SCALARS

# -- secrets, and lone surrogates in keys, which pydantic replaces in JSON -----------------------------------------

MASK = "**********"
REPLACED_SURROGATE = "\ufffd" * 3
_MASK_BYTES = MASK.encode()
_REPLACED_BYTES = REPLACED_SURROGATE.encode()

SECRETS = (SecretStr, SecretBytes, Secret)


def may_have_losses(text: bytes) -> bool:
    """Return whether pydantic may have masked a secret in this JSON, or replaced a surrogate."""
    # The search for a single byte is many times faster.
    return (_MASK_BYTES[0] in text and _MASK_BYTES in text) or (_REPLACED_BYTES[0] in text and _REPLACED_BYTES in text)


def declares_secret(annotation: Any) -> bool:
    """Return whether values of this type may contain a secret."""
    return mentions(annotation, lambda cls: issubclass(cls, SECRETS))


def holds_secret(value: Any) -> bool:
    """Return whether the value contains a secret."""
    return find(value, lambda item: isinstance(item, SECRETS)) is not None


def dump_revealed(dump: Callable[..., Any], *, has_secrets: bool) -> Any:
    """Return the result of pydantic's ``dump(mode="json")``, with the real values."""
    data = dump(mode="json")
    if has_secrets or has_replaced_key(data):
        return revealed(data, dump(mode="python", fallback=None))
    return data


def has_replaced_key(data: Any) -> bool:
    """Return whether pydantic may have replaced a surrogate in a key of this JSON dump."""
    if type(data) is dict:
        if REPLACED_SURROGATE in "".join(data):
            return True
        data = data.values()
    elif type(data) is not list:
        return False
    for item in data:  # noqa: SIM110 - twice as fast
        if type(item) not in SCALARS and has_replaced_key(item):
            return True
    return False


def revealed(data: Any, original: Any) -> Any:
    """Return the JSON dump ``data``, with the real secrets and keys of the Python dump ``original``.

    The two have one structure, except where a custom serializer has changed it. Such a member is left as it is.
    """
    if isinstance(original, SECRETS):
        is_masked = data in (MASK, str(original))  # if not, a custom serializer has written the secret
        return to_jsonable_python(original.get_secret_value()) if is_masked else data
    if type(data) is list and hasattr(original, "__len__") and len(data) == len(original):
        return list(map(revealed, data, original))
    if type(data) is not dict or not isinstance(original, dict):
        return data
    if any(REPLACED_SURROGATE in name for name in data):
        # Different keys may have become one, and lost their values, so the dictionary is dumped again.
        return {name: revealed(_dumped(item), item) for name, item in original.items()}
    if len(data) != len(original):
        return data
    # A key that is no string has another form in JSON, and is found by its position.
    pairs = zip(data.items(), original.values(), strict=True)
    return {name: revealed(item, original.get(name, by_position)) for (name, item), by_position in pairs}


def _dumped(item: Any) -> Any:
    """Dump the item as pydantic does, but with the keys of dictionaries unchanged."""
    if isinstance(item, dict):
        return {name: _dumped(inner) for name, inner in item.items()}
    return list(map(_dumped, item)) if isinstance(item, (list, tuple)) else to_jsonable_python(item)


# -- settings with which a model's own JSON doesn't validate to an equal model -------------------------------------

_SERIALIZERS = (PlainSerializer, WrapSerializer)


def only_validates(metadata: list[Any]) -> bool:
    """Return whether this ``Annotated`` metadata leaves the field's JSON to its declared type."""
    return all(isinstance(m, (AfterValidator, BeforeValidator, WrapValidator)) for m in filter(is_special, metadata))


def only_serializes(metadata: list[Any]) -> bool:
    """Return whether this ``Annotated`` metadata changes the field's JSON, and nothing in it changes that back."""
    special = [m for m in metadata if is_special(m) and not isinstance(m, AfterValidator)]
    return bool(special) and all(isinstance(m, _SERIALIZERS) for m in special)


def has_serializer(cls: type[BaseModel], name: str) -> bool:
    """Return whether a custom serializer writes the field."""
    serializers = cls.__pydantic_decorators__.field_serializers.values()
    decorated = any({name, "*"} & set(item.info.fields) for item in serializers)
    return decorated or any(isinstance(m, _SERIALIZERS) for m in cls.model_fields[name].metadata)


def has_parser(cls: type[BaseModel], name: str) -> bool:
    """Return whether a validator of the field gets its raw data, and so may undo what a serializer did."""
    validators = cls.__pydantic_decorators__.field_validators.values()
    decorated = any(item.info.mode != "after" and {name, "*"} & set(item.info.fields) for item in validators)
    return decorated or any(isinstance(m, (BeforeValidator, WrapValidator)) for m in cls.model_fields[name].metadata)


def has_model_parser(cls: type[BaseModel]) -> bool:
    """Return whether a validator gets the raw data of the whole model."""
    return any(item.info.mode != "after" for item in cls.__pydantic_decorators__.model_validators.values())


def has_shadowing_alias(cls: type[BaseModel]) -> bool:
    """Return whether the alias of one field is the name of another."""
    for name, info in cls.model_fields.items():
        aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
        if any(isinstance(alias, str) and alias != name and alias in cls.model_fields for alias in aliases):
            return True
    return False


def has_optional_fields(cls: type[Any]) -> bool:
    """Return whether it is a model whose fields may be unset."""
    return issubclass(cls, BaseModel) and not all(info.is_required() for info in cls.model_fields.values())


def excludes_required_field(cls: type[Any]) -> bool:
    """Return whether it is a model that can't be built from the fields that it sends."""
    return issubclass(cls, BaseModel) and any(info.exclude and info.is_required() for info in cls.model_fields.values())


def reads_own_json(cls: type[BaseModel]) -> bool:
    """Return whether ``model_dump_json`` has the members that validation expects."""
    if cls.model_computed_fields and cls.model_config.get("extra") in {"allow", "forbid"}:
        return False
    if cls.model_config.get("serialize_by_alias") and any(
        info.serialization_alias not in (None, name, info.validation_alias) for name, info in cls.model_fields.items()
    ):
        return False
    return not has_shadowing_alias(cls) and not mentions(cls, lambda found: found is cast("Any", Json))
