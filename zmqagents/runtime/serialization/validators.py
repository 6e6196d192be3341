"""Finds the classes whose own code runs again when a receiver builds them, and so may change a value a second time."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    GetPydanticSchema,
    PlainValidator,
    StringConstraints,
    WrapValidator,
)

from zmqagents.runtime.serialization.annotations import contents, is_class, parts_and_fields, parts_of, reachable
from zmqagents.runtime.serialization.rows import has_rows, is_table

_ANNOTATED = (AfterValidator, BeforeValidator, PlainValidator, WrapValidator)
_STRING_CHANGES = ("strip_whitespace", "to_lower", "to_upper")

_TRUSTED_PACKAGES = frozenset(
    {"zmqagents", "pydantic", "sqlmodel", "autogen_core", "autogen_agentchat"}
    | {"agent_framework", "agents", "langchain_core", "langgraph", "pydantic_ai"}
)
"""Their messages are made to be stored and built again, and a check would take three times as long as writing them."""


def _has_validators(cls: Any) -> bool:
    parts = list(reachable(cls, _untrusted_parts))
    hooks = (hook for part in parts for hook in _hooks_of(part) if hook is not None)
    return not all(map(_is_trusted, hooks)) or any(map(_changes_strings, parts))


has_validators: Callable[[Any], bool] = lru_cache(maxsize=4096)(_has_validators)
"""Return whether the class, or one that its fields declare, has a validator or other code that builds it."""

needs_review: Callable[[Any], bool] = lru_cache(maxsize=4096)(lambda cls: has_validators(cls) or has_rows(cls))
"""Return whether the class declares validators or rows, so that each of its messages is reviewed."""


def holds_validators(value: Any) -> bool:
    """Return whether the value holds validators, perhaps in a subclass or in a field of type Any."""
    return has_validators(value.__class__) or any(has_validators(item.__class__) for item in contents(value))


def has_own_init(cls: type[Any]) -> bool:
    """Return whether a dataclass has an ``__init__`` of its own. A generated one is compiled from a string."""
    code = getattr(cls.__init__, "__code__", None)
    return not hasattr(cls, "__pydantic_validator__") and (code is None or code.co_filename != "<string>")


def _untrusted_parts(annotation: Any) -> list[Any]:
    """Return the parts of an annotation. Of a trusted class, only the classes in its fields count."""
    parts = parts_and_fields(annotation)
    if is_class(annotation) and _is_trusted(annotation):  # a lambda in its annotations may have no module
        return [inner for part in parts for inner in reachable(part, parts_of) if is_class(inner)]
    return parts


def _changes_strings(part: Any) -> bool:
    """Return whether pydantic strips strings there, or changes their case. Defaults and assignments escape that."""
    if isinstance(part, StringConstraints):
        return any(getattr(part, name) for name in _STRING_CHANGES)
    config = getattr(part, "model_config", None) or getattr(part, "__pydantic_config__", None)
    return isinstance(config, dict) and any(config.get(f"str_{name}") for name in _STRING_CHANGES)


def _hooks_of(part: Any) -> list[Any]:
    """Return the functions that a part of an annotation has for building a value, and None for those that it lacks."""
    if isinstance(part, _ANNOTATED):
        return [part.func]
    if isinstance(part, GetPydanticSchema):
        return [part.get_pydantic_core_schema]
    cls = part if is_class(part) else type(part)
    if cls is BaseModel:
        return []
    if issubclass(cls, BaseModel):
        return _hooks_of_model(cls)
    hooks = [getattr(cls, "__get_pydantic_core_schema__", None)]
    if dataclasses.is_dataclass(cls):
        hooks += [getattr(cls, "__post_init__", None), *_decorated(cls)]
        if has_own_init(cls) and not _is_trusted(cls):
            hooks.append(cls.__init__)
    return hooks


def _hooks_of_model(cls: Any) -> list[Any]:
    if not cls.__pydantic_fields_complete__:  # they refer to a class that was defined later
        cls.model_rebuild(raise_errors=False)
    if is_table(cls):  # it skips validation, and SQLAlchemy has wrapped its constructor
        return [cls.model_post_init, getattr(cls.__init__, "_sa_original_init", None)]
    return [cls.model_post_init, cls.__init__, cls.__get_pydantic_core_schema__, *_decorated(cls)]


def _decorated(cls: Any) -> list[Any]:
    """Return the methods that are decorated as validators."""
    found = getattr(cls, "__pydantic_decorators__", None)
    if found is None:  # a standard dataclass, whose decorators pydantic applies if it is inside a model
        members = (member for base in cls.__mro__ for member in vars(base).values())
        return [member.wrapped for member in members if type(member).__name__ == "PydanticDescriptorProxy"]
    kinds = found.field_validators, found.model_validators, found.validators, found.root_validators
    return [decorator.func for kind in kinds for decorator in kind.values()]


def _is_trusted(code: Any) -> bool:
    package, _, _ = str(getattr(code, "__module__", None)).partition(".")
    return package in _TRUSTED_PACKAGES
