"""The fastest form of a model with models in it, for a peer that has the very same classes.

The payload is a MessagePack array: pydantic's own JSON, the different sets of fields that are set, and the index of
each model's set. The models have no names there. Both sides meet them in the same order, by columns, as ``all_exact``
visits them. Nor is there a type table: a literal field, the *tag*, tells the models of a union apart.

Other classes would misread such a payload. So its content type has a hash of the classes, and it is used only for a
message that goes straight to the process that has announced that type: never for one that may be stored or passed on.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import hashlib
from collections import deque
from collections.abc import Callable, Collection, Sequence
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain, repeat
from operator import attrgetter
from types import NoneType
from typing import Annotated, Any, Literal, Union, get_args, get_origin
from uuid import UUID

from autogen_core import Image
from msgspec import json, msgpack
from pydantic import BaseModel, Discriminator, ValidationError
from pydantic.fields import FieldInfo

from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.serialization import content_types
from zmqagents.runtime.serialization.annotations import (
    dataclass_annotations,
    is_class,
    is_special,
    is_union,
    mentions,
    parts_and_fields,
    parts_of,
    reachable,
    union_members,
    unwrap,
)
from zmqagents.runtime.serialization.attachments import writing
from zmqagents.runtime.serialization.names import class_key, is_structured
from zmqagents.runtime.serialization.pydantic_models import has_optional_fields, may_have_losses
from zmqagents.runtime.serialization.shape import UnfitError
from zmqagents.runtime.serialization.tagged.compiler import instance_of
from zmqagents.runtime.serialization.tagged.model_lists import customizes_writing, json_of_models
from zmqagents.runtime.serialization.validators import needs_review

type _Tags = dict[tuple[type, str], tuple[str, ...]]
"""The values that a tag allows, by its model and its name."""

_SIMPLE = frozenset({str, int, float, bool, NoneType})
_KNOWN = _SIMPLE | {Decimal, UUID, dt.datetime, dt.date, dt.time, dt.timedelta, Image, Any}
_KNOWN |= {list, tuple, dict, set, frozenset, Sequence, Union, Annotated}
_HOOKS = ("__init__", "model_post_init", "model_validate", "model_validate_json", "model_dump_json")

_fields_set = attrgetter("__pydantic_fields_set__")
_unpack = msgpack.Decoder(tuple[bytes, list[frozenset[str]], list[int]]).decode


class ColumnCodec:
    """Writes and reads one model's payloads."""

    def __init__(self, cls: type[BaseModel], content_type: str, tags: _Tags) -> None:
        self.content_type = content_type
        self._cls = cls
        self._instance = instance_of(cls)
        self._tags = tags
        self._has_optional_fields = mentions(cls, has_optional_fields)
        self._lists = {name for name, info in cls.model_fields.items() if _is_list_of_tagged(info.annotation)}

    def write(self, message: BaseModel) -> bytes | None:
        """Return the payload; None if the message needs a type table or time zones. Raises what pydantic does."""
        columns = self._columns_of(message)
        if columns is None or writing.needs_review or not all(map(self._has_own_tags, columns)):
            return None
        text = self._json_of(message)
        models = chain.from_iterable(columns) if self._has_optional_fields else ()
        sets = list(map(frozenset, map(_fields_set, models)))
        indexes = {given: index for index, given in enumerate(dict.fromkeys(sets))}
        return msgpack.encode((text, list(indexes), list(map(indexes.__getitem__, sets))))

    def read(self, payload: Part) -> BaseModel:
        """Return the message. Raises ValueError or IndexError."""
        text, sets, indexes = _unpack(payload)
        validator = self._cls.__pydantic_validator__
        try:
            message: BaseModel = validator.validate_json(text, strict=False)
        except ValidationError as error:
            if error.errors()[0]["type"] != "json_invalid":
                raise
            message = validator.validate_python(json.decode(text), strict=False)  # pydantic parses only 200 levels
        if not self._has_optional_fields:
            return message
        models = list(chain.from_iterable(self._columns_of(message) or ()))
        if len(models) != len(indexes):
            raise UnfitError(f"expected the set fields of {len(models):,} models, got {len(indexes):,}")
        deque(map(set.intersection_update, map(_fields_set, models), map(sets.__getitem__, indexes), strict=True), 0)
        return message

    def _columns_of(self, message: BaseModel) -> list[Collection[Any]] | None:
        """Return all of the message's models, in columns of one class; None unless it is exact but for its unions."""
        columns: list[Collection[Any]] = []
        writing.columns = columns
        try:
            return columns if self._instance.all_exact((message,)) else None
        finally:
            writing.columns = None

    def _has_own_tags(self, models: Collection[Any]) -> bool:
        """Return False if an assignment has changed a tag, so that its model would arrive as another member."""
        cls = type(next(iter(models)))
        for (owner, name), allowed in self._tags.items():
            if owner is cls:
                found = list(map(getattr, models, repeat(name), repeat(None)))
                if sum(map(found.count, allowed)) != len(found):
                    return False
        return True

    def _json_of(self, message: BaseModel) -> bytes:
        """Write lists of unions apart, which saves pydantic the choice among their members. Raises ValueError."""
        serializer = self._cls.__pydantic_serializer__
        text = serializer.to_json(message, exclude=self._lists or None, warnings=False)
        if may_have_losses(text):
            raise ValueError("a surrogate may have been replaced")
        if not self._lists:
            return text
        lists = {name: json_of_models(getattr(message, name)) for name in self._lists}
        return json.encode(json.decode(text) | lists)


def plain_json_in(payload: Part) -> bytes:
    """Return the JSON of a payload in this form. Raises ValueError."""
    return _unpack(payload)[0]


# -- the classes that have this form -------------------------------------------------------------------------------


def _codec_of(cls: Any) -> ColumnCodec | None:
    if not issubclass(cls, BaseModel) or needs_review(cls):
        return None
    parts = list(reachable(cls, parts_and_fields))
    if sum(map(_is_model, parts)) < 2 or not all(map(_is_ordinary, parts)):
        return None
    tags: _Tags = {}
    for union in filter(is_union, parts):
        found = _tags_of(union)
        if found is None:
            return None
        tags |= found
    classes: list[Any] = [part for part in parts if is_class(part) and part not in _KNOWN]
    descriptions = sorted(map(_describe, classes))
    digest = hashlib.blake2b(ascii(descriptions).encode(), digest_size=8).hexdigest()
    return ColumnCodec(cls, content_types.COLUMNS + digest, tags)


codec_of: Callable[[Any], ColumnCodec | None] = lru_cache(maxsize=4096)(_codec_of)
"""Return the codec of a model that declares others, if pydantic writes and reads all of it without any hook."""


def _is_model(part: Any) -> bool:
    return is_structured(part) and issubclass(part, BaseModel)


def _is_ordinary(part: Any) -> bool:
    """Return whether a part of an annotation is known to survive pydantic's JSON, and to hide no model."""
    if customizes_writing(part):
        return False
    if isinstance(part, Discriminator):
        return not callable(part.discriminator)
    if isinstance(part, FieldInfo):
        return not (part.validation_alias or part.serialization_alias) and _is_ordinary(part.discriminator)
    if get_origin(part) in (set, frozenset):  # their order differs at the receiver
        return not mentions(part, _is_model)
    if not is_class(part):
        return not is_special(part)
    if _is_model(part):
        return _is_ordinary_model(part)
    if dataclasses.is_dataclass(part):  # pydantic builds any but the simplest otherwise than the shapes do
        has_late_fields = not all(field.init for field in dataclasses.fields(part))
        return not has_late_fields and all(one in _SIMPLE for one in dataclass_annotations(part).values())
    return part in _KNOWN or issubclass(part, Enum)


def _is_ordinary_model(cls: type[BaseModel]) -> bool:
    decorators = cls.__pydantic_decorators__
    if any(getattr(decorators, field.name) for field in dataclasses.fields(decorators)):
        return False
    bases = cls.__mro__[: cls.__mro__.index(BaseModel)]
    if any(name in vars(base) for base in bases for name in _HOOKS):
        return False
    if cls.__pydantic_root_model__ or cls.__pydantic_extra_info__ is not None:
        return False
    return cls.__pydantic_fields_complete__ and all(map(_is_ordinary, cls.model_fields.values()))


def _members_of(union: Any) -> list[Any]:
    return [unwrap(member)[0] for member in union_members(union)]


def _tags_of(union: Any) -> _Tags | None:
    """Return the tags of a union's models, if it has several; None if no field tells them apart."""
    members = [member for member in _members_of(union) if member not in _SIMPLE]
    if len(members) < 2 or not any(mentions(member, is_structured) for member in members):
        return {}
    if not all(map(_is_model, members)):
        return None
    for name in members[0].model_fields:
        tags = {(cls, name): _literal_strings(cls.model_fields.get(name)) for cls in members}
        values = list(chain.from_iterable(tags.values()))
        if all(tags.values()) and len(set(values)) == len(values):
            return tags
    return None


def _literal_strings(info: FieldInfo | None) -> tuple[str, ...]:
    if info is None or get_origin(info.annotation) is not Literal:
        return ()
    values = get_args(info.annotation)
    return values if {str}.issuperset(map(type, values)) else ()


def _is_list_of_tagged(annotation: Any) -> bool:
    if get_origin(annotation) is not list or not get_args(annotation):
        return False
    item, _ = unwrap(get_args(annotation)[0])
    return is_union(item) and bool(_tags_of(item))


@lru_cache(maxsize=4096)
def _describe(cls: Any) -> str:
    """Return all that decides how a class is read, and in which order its models are met."""
    if issubclass(cls, Enum):
        return f"{class_key(cls)} {list(cls)}"
    if not issubclass(cls, BaseModel):
        return f"{class_key(cls)} {dataclass_annotations(cls)}"
    fields = []
    for name, info in cls.model_fields.items():
        parts = sorted(set(map(repr, reachable(info.annotation, parts_of))))  # with what aliases and variables mean
        fields.append((name, parts, info.metadata, info.discriminator, info.is_required()))
    return f"{class_key(cls)} {fields} {sorted(cls.model_config.items())}"
