"""The shape of a list of models, such as a chat, which pydantic writes and reads in one call if it can."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from typing import Annotated, Any, Union

from msgspec import Raw, json
from pydantic import Field, TypeAdapter, ValidationError

from zmqagents.runtime.serialization.annotations import mentions
from zmqagents.runtime.serialization.attachments import writing
from zmqagents.runtime.serialization.compact import allows_compact, tags_of
from zmqagents.runtime.serialization.pydantic_models import may_have_losses
from zmqagents.runtime.serialization.shape import Dumped, Shape, TypeTable
from zmqagents.runtime.serialization.tagged.containers import ArrayShape
from zmqagents.runtime.serialization.tagged.instances import Instance, ModelInstance, changes_fields, plain_value

_to_json = TypeAdapter(Any).serializer.to_json


class ModelListShape(ArrayShape):
    """A list whose items are declared as one of ``classes``.

    It serves the lists that pydantic doesn't get as part of the whole message: those in a dataclass, and those beside a
    field that needs a type table.
    """

    def __init__(self, items: Shape, classes: list[Any], *, abstract: bool) -> None:
        super().__init__(list, items, abstract=abstract)
        self.classes = classes

    def dump(self, value: Any, *, binary: bool) -> Dumped:
        if writing.is_compact and not binary and self.exact(value):
            with suppress(ValueError):  # a lone surrogate, or an error that the shapes explain better
                return _json_of(value), None
        return super().dump(value, binary=binary)

    def load(self, data: Any, table: TypeTable | None) -> Any:
        if table is None and type(data) is list and self._adapter is not None:
            with suppress(ValidationError):  # a caller without the class may omit a tag that has a default
                return self._adapter.validate_python(data, strict=False)
        return super().load(data, table)

    @cached_property
    def _adapter(self) -> TypeAdapter[Any] | None:
        """Reads the whole list; None if the result might differ from that of the items' shape."""
        if not all(allows_compact(cls) and not mentions(cls, changes_fields) for cls in self.classes):
            return None
        item: Any = Union[tuple(self.classes)]  # noqa: UP007 - built at run time
        if len(self.classes) > 1:
            tags = tags_of(self.classes)
            if tags is None:
                return None
            item = Annotated[item, Field(discriminator=tags.name)]
        return TypeAdapter(list[item])


def writer_with_lists(instance: Instance) -> Callable[[Any], bytes] | None:
    """Return a faster writer of a model's plain JSON, if it has lists of unions. That raises ValueError if in doubt."""
    if not isinstance(instance, ModelInstance):
        return None
    fields = instance.open_fields.items()
    names = {name for name, shape in fields if isinstance(shape, ModelListShape) and len(shape.classes) > 1}
    if not names:
        return None

    def write(model: Any) -> bytes:
        lists = {name: _json_of(getattr(model, name)) for name in names}
        return json.encode(instance.dump_except(model, names) | lists)

    return write


def _json_of(models: list[Any]) -> Raw:
    """Write models that need no type table. Raises ValueError if pydantic can't, or may have changed a value.

    Each is written by its own class, which takes a third less time than pydantic's choice among a union's members.
    """
    text = _to_json(models, by_alias=False, round_trip=True, warnings=False, fallback=plain_value)
    if may_have_losses(text):
        raise ValueError("a secret or a surrogate may have been replaced")
    return Raw(text)
