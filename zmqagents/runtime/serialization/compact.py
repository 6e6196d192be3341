"""Decides which classes may leave their unions and lists of models to pydantic.

A type table names the class of every model in a union, so that a chat is written and read model by model. That takes
several times as long as pydantic's own JSON. A *compact* payload has no table where a literal field, the *tag*, tells
the models apart. It is ordinary plain or tagged JSON, so a reader needs no support for it.

Stores hold hashes of the payloads with tables. So a payload is compact only if its sender asks for that, knowing that
nobody will hash it. ``writing.is_compact`` tells the shapes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Literal, NamedTuple, get_args, get_origin

from pydantic import BaseModel, Discriminator
from pydantic.fields import FieldInfo

from zmqagents.runtime.serialization.annotations import is_class, mentions, parts_and_fields, reachable
from zmqagents.runtime.serialization.attachments import writing
from zmqagents.runtime.serialization.iterators import has_iterables
from zmqagents.runtime.serialization.names import is_structured
from zmqagents.runtime.serialization.pydantic_models import (
    declares_secret,
    has_model_parser,
    has_parser,
    has_serializer,
)
from zmqagents.runtime.serialization.validators import needs_review

# -- classes whose own code could tell the difference --------------------------------------------------------------


def _allows_compact(cls: Any) -> bool:
    if needs_review(cls) or has_iterables(cls) or declares_secret(cls):
        return False
    return not any(map(_needs_table, reachable(cls, parts_and_fields)))


allows_compact: Callable[[Any], bool] = lru_cache(maxsize=4096)(_allows_compact)
"""Return whether a class, with all that it declares, is read alike with and without a type table.

Without one, a validator or a discriminator's function would get dictionaries instead of models, and computed fields
would be evaluated and sent.
"""


def _needs_table(part: Any) -> bool:
    if isinstance(part, Discriminator):
        return callable(part.discriminator)
    if isinstance(part, FieldInfo):  # a dataclass's union reads its models only by their aliases
        return bool(part.validation_alias or part.serialization_alias) or _needs_table(part.discriminator)
    if not is_class(part) or not is_structured(part):
        return False
    if issubclass(part, BaseModel) and (part.model_computed_fields or _replaces_methods(part)):
        return True
    return _contains_itself(part) or any(map(_needs_table, getattr(part, "__pydantic_fields__", {}).values()))


def _replaces_methods(cls: type[BaseModel]) -> bool:
    """Return whether the model has its own version of a method that the shapes call, and that pydantic doesn't."""
    bases = cls.__mro__[: cls.__mro__.index(BaseModel)]
    return any(name in vars(base) for base in bases for name in ("model_dump", "model_validate"))


def _contains_itself(cls: type[Any]) -> bool:
    """Return whether instances can be nested without a limit. Pydantic reads only 200 levels of JSON."""
    return any(part is cls for outer in reachable(cls, parts_and_fields) for part in _inner_parts(outer))


def _inner_parts(outer: Any) -> list[Any]:
    return [part for part in parts_and_fields(outer) if part is not outer]


def holds_models(cls: type[Any]) -> bool:
    """Return whether the class's fields declare a model, at any depth. Other messages have only one form."""
    return mentions(cls, lambda one: one is not cls and issubclass(one, BaseModel))


def meet_undeclared(cls: type[Any]) -> None:
    """Give the rest of the message its type tables, if a subclass or a value under ``Any`` needs them."""
    if writing.is_compact and not allows_compact(cls):
        writing.is_compact = False


# -- tags ----------------------------------------------------------------------------------------------------------


class Tags(NamedTuple):
    """A literal field that tells the models of a union apart."""

    name: str
    values: dict[type, tuple[str, ...]]
    """The values that each model allows."""


def tags_of(classes: Sequence[Any]) -> Tags | None:
    """Return the tags of these classes; None unless all are models, and have such a field."""
    if not classes or not all(issubclass(cls, BaseModel) and not _rewrites_data(cls) for cls in classes):
        return None
    for name in classes[0].model_fields:
        values = {cls: _literal_values(cls, name) for cls in classes}
        every = [value for allowed in values.values() for value in allowed]
        if all(values.values()) and len(set(every)) == len(every):
            return Tags(name, values)
    return None


def _rewrites_data(cls: type[BaseModel]) -> bool:
    return cls.__pydantic_root_model__ or has_model_parser(cls) or bool(cls.__pydantic_decorators__.model_serializers)


def _literal_values(cls: type[BaseModel], name: str) -> tuple[str, ...]:
    """Return the strings that a literal field allows; none unless it is always written and read as it is."""
    info = cls.model_fields.get(name)
    if info is None or get_origin(info.annotation) is not Literal or info.metadata:
        return ()
    if info.exclude or info.exclude_if or has_parser(cls, name) or has_serializer(cls, name):
        return ()
    values = get_args(info.annotation)
    return values if {str}.issuperset(map(type, values)) else ()
