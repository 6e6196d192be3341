"""Reviews a message that has been written: adds its time zones, and refuses it if it wouldn't arrive equal.

The receiver builds a message anew, so a validator that turns euros into cents would do that twice. The sender therefore
reads back what it has written, and compares. Skipping the validators at the receiver was rejected: that needs a
rewritten pydantic schema, and callers without the class rely on them.

Few messages are reviewed: those whose class declares validators or rows, and those in which the writer has met one of
these, or a zone. The writer then sets ``writing.needs_review``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

from pydantic import BaseModel, PydanticUserError, TypeAdapter

from zmqagents.protocol.wire.attached import Attached
from zmqagents.runtime.serialization import json_text
from zmqagents.runtime.serialization.annotations import children, contents, is_flat_model
from zmqagents.runtime.serialization.attachments import Encoded, write_into
from zmqagents.runtime.serialization.names import is_structured
from zmqagents.runtime.serialization.plain_data import SCALARS, has_only_scalars
from zmqagents.runtime.serialization.pydantic_models import excludes_required_field
from zmqagents.runtime.serialization.shape import UnfitError, bounded, is_ndarray
from zmqagents.runtime.serialization.tagged.compiler import instance_of
from zmqagents.runtime.serialization.unset import unset_tree
from zmqagents.runtime.serialization.validators import has_validators, holds_validators
from zmqagents.runtime.serialization.zones import ZONES

# -- time zones ----------------------------------------------------------------------------------------------------


def tagged_with_zones(message: Any, payload: Encoded, zones: Any, *, is_plain: bool) -> Encoded:
    """Return tagged JSON with the zone tree, given the message's plain or tagged JSON."""
    texts = list(payload.texts) if isinstance(payload, Attached) else [bytes(payload)]
    unset = unset_tree(message)
    if is_plain:
        texts[0] = b'{"plain":true,"value":' + texts[0]
    else:  # a document ends with its unset tree, if it has one
        texts[-1] = texts[-1].removesuffix(b"}").removesuffix(b',"unset":' + json_text.encode(unset))
    texts[-1] += b',"unset":%b}' % json_text.encode(unset | {ZONES: zones})
    return Attached(texts, payload.attachments) if isinstance(payload, Attached) else texts[0]


# -- validators ----------------------------------------------------------------------------------------------------


def check_validators(message: Any, read_back: Callable[[], Any]) -> None:
    """Raise UnfitError if the message holds validators, and ``read_back`` fails or gives other values."""
    if not holds_validators(message):
        return
    try:
        copy = read_back()
    except Exception as error:  # noqa: BLE001 - a validator may raise anything
        # Such a message is meant for a reader without the class, as over HTTP.
        if any(excludes_required_field(item.__class__) for item in contents(message)):
            return
        text = "its validators and constructors run again at the receiver, so they must accept their own results"
        raise UnfitError(f"{text}: {bounded(error)}") from None
    check_unchanged(message, copy)


def check_unchanged(message: Any, copy: Any) -> None:
    """Raise UnfitError, with the field's path, if a dataclass or model in ``copy`` has another value."""
    _differs(message, copy)


def _differs(value: Any, copy: Any) -> bool:
    """Return whether two values may differ. The innermost dataclass or model decides, and raises if they do.

    A class's own ``==`` would ignore some fields, and compare those that aren't sent.
    """
    if is_structured(type(value)) and (type(copy) is type(value) or is_structured(type(copy))):
        _check_fields(value, copy)
        return False
    if has_only_scalars(value) and has_only_scalars(copy):
        return bool(value != copy)
    members = dict(children(value))
    if not members or isinstance(value, (set, frozenset)):
        return not _are_equal(value, copy)
    copies = dict(children(copy))
    if members.keys() != copies.keys() or isinstance(value, Mapping) != isinstance(copy, Mapping):
        return True
    differs = False
    for key, member in members.items():
        try:
            differs |= _differs(member, copies[key])
        except UnfitError as error:
            error.path.insert(0, f"[{key!r:.80}]")
            raise
    return differs


def _check_fields(value: Any, copy: Any) -> None:
    if is_flat_model(value) and is_flat_model(copy) and vars(value) == vars(copy):  # the common case, and far faster
        return
    members = dict(children(value))
    copies = dict(children(copy))
    if len(members) != len(copies):  # a validator has added or removed extra fields
        members = dict.fromkeys(copies, dataclasses.MISSING) | members
    for name, member in members.items():
        other = copies.get(name, dataclasses.MISSING)
        if type(member) in SCALARS and type(other) in SCALARS and member == other:
            continue
        try:
            # NaN, an image, and a value that was converted to its declared type differ, but are written alike.
            is_changed = _differs(member, other) and _written(value, name) != _written(copy, name)
            if is_changed and not _is_converted(value, name, other):
                raise UnfitError(_advice(value, name))
        except UnfitError as error:
            error.path.insert(0, str(name))
            raise


def _is_converted(owner: Any, name: str, arrived: Any) -> bool:
    """Return whether a model's field has only got its declared type, as a URL does whose default is a string."""
    sent = getattr(owner, name, None)
    if not isinstance(owner, BaseModel) or type(sent) is type(arrived):
        return False
    try:
        return _are_equal(_converter_of(owner.__class__, name)(sent), arrived)
    except KeyError, ValueError, PydanticUserError:  # an extra field, an invalid value, or an arbitrary type
        return False


@lru_cache(maxsize=1024)
def _converter_of(cls: Any, name: str) -> Callable[[Any], Any]:
    annotation = cls.model_fields[name].annotation
    return (lambda value: value) if has_validators(annotation) else TypeAdapter(annotation).validate_python


def _are_equal(value: Any, copy: Any) -> bool:
    if is_ndarray(type(value)) and is_ndarray(type(copy)):
        return bool(value.shape == copy.shape and value.tobytes() == copy.tobytes())
    try:
        return (value == copy) is True
    except Exception:  # noqa: BLE001 - as for a signalling NaN, or an array beside a list
        return False


def _written(owner: Any, name: str) -> str:
    """Return what is written for a field, as a text in which NaN equals itself."""
    data, _ = write_into(None, lambda one: instance_of(type(one)).dump(one, binary=True), owner)
    is_written_whole = isinstance(owner, BaseModel) and (
        owner.__pydantic_root_model__ or owner.__pydantic_decorators__.model_serializers
    )
    return ascii(data if is_written_whole else data.get(name))


def _advice(owner: Any, name: str) -> str:
    cause = f"a validator or constructor of {type(owner).__name__} would change it at the receiver"
    if isinstance(owner, BaseModel) and name not in owner.model_fields_set:
        return f"{cause}: give the field a default that is left as it is, or validate_default=True"
    return f"{cause}: make that idempotent, convert the value before you build the message, or use a default_factory"
