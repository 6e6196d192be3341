"""What pydantic's own JSON loses of a model: secrets, unset fields, and the effects of some settings."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from decimal import Decimal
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

from zmqagents.runtime.serialization.annotations import (
    children,
    find,
    is_flat_model,
    is_special,
    mentions,
    sent_fields,
)
from zmqagents.runtime.serialization.plain_data import SCALARS, has_only_scalars
from zmqagents.runtime.serialization.zones import ZONES, with_zones

# -- secrets, and lone surrogates in keys, which pydantic replaces in JSON -----------------------------------------

MASK = "**********"
REPLACED_SURROGATE = "\ufffd" * 3

SECRETS = (SecretStr, SecretBytes, Secret)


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


# -- unset fields, so that ``exclude_unset`` works at the receiver -------------------------------------------------
# Their values are still sent: a default may come from a factory, and a peer in another language has no defaults. The
# *unset tree* mirrors the message: ``{"": [names of unset fields], field or position: tree}``.

_HERE = ""
# Sets are among them because their order differs at the receiver.
_LEAVES = SCALARS | {Decimal, set, frozenset}


def unset_tree(value: Any) -> dict[str, Any]:
    """Return the unset tree; empty if every field was set."""
    try:
        return _tree(value)
    except RecursionError:  # a cycle, which a custom serializer may break
        return {}


def _tree(value: Any) -> dict[str, Any]:
    tree: dict[str, Any] = {}
    cls: Any = type(value)
    if cls is list or cls is dict:
        if has_only_scalars(value):
            return tree
    elif isinstance(value, BaseModel):
        given = value.__pydantic_fields_set__
        for name in sent_fields(cls):
            if name not in given:
                tree.setdefault(_HERE, []).append(name)
        if is_flat_model(value):
            return tree
    for key, child in _members(value):
        # An extra field whose name is empty is skipped: its tree would replace the list of unset names.
        if type(child) not in _LEAVES and key != _HERE:
            subtree = _tree(child)
            if subtree:
                tree[str(key)] = subtree
    return tree


def restored(message: Any, tree: Any) -> Any:
    """Return a decoded message with what its unset tree holds: the unset fields, and the time zones."""
    if not tree:
        return message
    zones = tree.pop(ZONES, None)
    _restore_unset(message, tree)
    return message if zones is None else with_zones(message, zones)


def _restore_unset(value: Any, tree: Any) -> None:
    """Mark the fields as unset again. Members that the receiver's classes don't have are skipped."""
    if not tree:
        return
    unset = tree.get(_HERE, ())
    if isinstance(value, BaseModel):
        value.__pydantic_fields_set__.difference_update(unset)
    if unset and len(tree) == 1:
        return
    for key, child in _members(value):
        if key != _HERE:
            subtree = tree.get(str(key))
            if subtree:
                _restore_unset(child, subtree)


def _members(value: Any) -> Iterable[tuple[Any, Any]]:
    if type(value) is list:
        return enumerate(value)
    if isinstance(value, dict):
        return enumerate(value.values())
    return children(value)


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
