"""The shape of a list of models, such as a chat, which pydantic can write in one call.

The shapes take several times as long, since they write model by model. Pydantic's JSON has the same values, but its
members are in another order. Stores hold hashes of the shapes' bytes, so a payload is *compact*, and may have
pydantic's JSON, only if its sender asks for that. ``writing.is_compact`` tells the shapes. The type table is the same,
so the payload suits every reader, and may be stored.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any

from msgspec import Raw
from pydantic import BaseModel, TypeAdapter
from pydantic.fields import FieldInfo

from zmqagents.runtime.serialization.annotations import is_class, parts_and_fields, reachable
from zmqagents.runtime.serialization.attachments import writing
from zmqagents.runtime.serialization.iterators import has_iterables
from zmqagents.runtime.serialization.pydantic_models import declares_secret, may_have_losses
from zmqagents.runtime.serialization.rows import has_rows
from zmqagents.runtime.serialization.shape import Dumped, Shape, by_class, positions_in
from zmqagents.runtime.serialization.tagged.containers import MIN_COLUMN, ArrayShape
from zmqagents.runtime.serialization.tagged.instances import Instance, plain_value

_to_json = TypeAdapter(Any).serializer.to_json


class ModelListShape(ArrayShape):
    """A list whose items may be models. ``instance`` returns the writer of a model's class."""

    def __init__(self, items: Shape, instance: Callable[[type[Any]], Instance], *, abstract: bool) -> None:
        super().__init__(list, items, abstract=abstract)
        self._item = items
        self._instance = instance

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        dumped = None
        if writing.is_compact and not binary and type(value) is list and len(value) >= MIN_COLUMN:
            with suppress(ValueError):  # a lone surrogate, or an error that the shapes explain better
                dumped = self._dump_at_once(value)
        return dumped or super().dump(value, binary=binary)

    def _dump_at_once(self, models: list[Any]) -> Dumped | None:
        """Return pydantic's JSON and the type table; None unless that needs nothing but each model's class."""
        groups = by_class(models, set(map(type, models)))
        for cls, group in groups.items():
            if not _is_written_alike(cls) or not self._instance(cls).all_exact(group):
                return None
        text = json_of_models(models)
        # One model of each class shows whether the list may hold that class, and by which key it is known.
        keys = {cls: self._item.dump(next(iter(group)), binary=False)[1] for cls, group in groups.items()}
        table = dict(zip(positions_in(models), map(keys.__getitem__, map(type, models)), strict=False))
        if None in keys.values():
            table = {position: key for position, key in table.items() if key is not None}
        return text, table or None


def json_of_models(models: list[Any]) -> Raw:
    """Write each model by its own class. Raises ValueError if pydantic can't, or may have changed a value."""
    text = _to_json(models, by_alias=False, round_trip=True, warnings=False, fallback=plain_value)
    if may_have_losses(text):
        raise ValueError("a secret or a surrogate may have been replaced")
    return Raw(text)


@lru_cache(maxsize=4096)
def _is_written_alike(cls: Any) -> bool:
    """Return whether it is a model for which pydantic and the shapes write the same values, if they are exact."""
    if not issubclass(cls, BaseModel) or has_rows(cls) or has_iterables(cls) or declares_secret(cls):
        return False
    return not any(map(customizes_writing, reachable(cls, parts_and_fields)))


def customizes_writing(part: Any) -> bool:
    """Return whether this part of an annotation has a setting or a method that only one of the two writers uses."""
    if isinstance(part, FieldInfo):
        return bool(part.exclude or part.exclude_if)
    if not is_class(part):
        return False
    if issubclass(part, BaseModel):
        return (
            part.model_dump is not BaseModel.model_dump
            or bool(part.__pydantic_decorators__.field_serializers)
            or any(setting.startswith("ser_json") for setting in part.model_config)
            or any(info.exclude_if for info in part.model_fields.values())
        )
    if not dataclasses.is_dataclass(part):
        return False
    # The shapes ignore what a dataclass tells pydantic: its settings, its decorated methods, and its uses of `Field`.
    members = [member for base in part.__mro__ for member in vars(base).values()]
    members += [field.default for field in dataclasses.fields(part)]
    return hasattr(part, "__pydantic_config__") or any(type(one).__module__.startswith("pydantic") for one in members)
