"""The fields of a run's own object, such as Pydantic AI's ``deps``, that outlast a turn.

The application names them, because the host can't tell a cart, which must last, from a balance, which must be fresh.
The adapter's state holds their values, so they are rolled back with a turn.

A value is converted by its field's annotation. It names no class, so it survives a deploy that moves one or adds a
field with a default. A replay restores the changes of an unfinished turn in the same way: see ``replay.deps``.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from types import SimpleNamespace
from typing import Any, get_type_hints

from pydantic import BaseModel, PydanticUserError, TypeAdapter

from zmqagents.conversations.objects import copied
from zmqagents.errors import ConfigError, SerializationError
from zmqagents.runtime.api.serialization import decode_state, encode_state

PERSISTED = "persisted_fields"
"""The member of a built-in adapter's state that has their values."""


class PersistedFields:
    """Restores and saves the fields that one host's ``persisted_fields`` lists: attributes, or keys of a dictionary."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self.names = sorted(names)
        self._previous: object = None

    def check_is_new(self, target: object) -> None:
        """Raise ConfigError if ``options`` has returned this object for the previous turn too."""
        if self.names and target is not None and target is self._previous:
            raise ConfigError(
                "persisted_fields= needs a new object from options= for each turn, or conversations would share its"
                f" fields: create the {type(target).__name__} inside that function"
            )
        self._previous = target if self.names else None

    def restore(self, target: Any, stored: Mapping[str, Any]) -> None:
        """Set the fields that have stored values. Raises ConfigError or SerializationError."""
        for name in self.names:
            if not (name in target if isinstance(target, dict) else hasattr(target, name)):
                raise ConfigError(f"persisted_fields=: options= must return an object with the field {name!r}")
            if name not in stored:
                continue
            try:
                value = loaded_field(target, name, stored[name])
            except ValueError as error:
                raise SerializationError(
                    f"the stored value of the persisted field {name!r} no longer fits its annotation; a new field"
                    f" within it needs a default: {error!s:.300}"
                ) from None
            if isinstance(target, dict):
                target[name] = value
            else:
                object.__setattr__(target, name, value)  # the class may be frozen

    def saved(self, target: Any) -> dict[str, Any]:
        """Return copies of the fields' values, as data that a state can hold. Raises SerializationError."""
        return {name: saved_field(target, name) for name in self.names}

    def state_members(self, target: Any, earlier: Mapping[str, Any] | None) -> dict[str, Any]:
        """Return what to add to the next state: the fields of the ``earlier`` state, updated from a target if given."""
        # A field that this host doesn't list stays, since a host of the next deploy may have stored it.
        values = {**(earlier or {}).get(PERSISTED, {}), **({} if target is None else self.saved(target))}
        return {PERSISTED: values} if values else {}


async def migrate_without_fields(
    state: Any, convert: Callable[[Any], Awaitable[Any]], members: Collection[str] = (PERSISTED,)
) -> Any:
    """Convert a state, and carry these members over without showing them to ``convert``."""
    hidden = {key: state[key] for key in members if key in state}
    if not hidden:
        return await convert(state)
    shown = {key: value for key, value in state.items() if key not in hidden}
    return {**await convert(shown), **hidden}


def with_only_fields(state: Any, empty: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the adapter's ``empty`` state with the persisted fields of this one; None if it has none."""
    return {**empty, PERSISTED: state[PERSISTED]} if PERSISTED in (state or ()) else None


def fields_in(cls: Any) -> Collection[str] | None:
    """Return the fields of a dataclass or a Pydantic model, and None for any other class."""
    return getattr(cls, "model_fields", None) or getattr(cls, "__dataclass_fields__", None)


def loaded_field(target: Any, name: str, data: Any) -> Any:
    """Convert data by the annotation of an object's field. Raises ValueError if it doesn't fit."""
    return _converter(target.__class__, name).validate_python(copied(data), by_name=True)


def saved_field(target: Any, name: str) -> Any:
    """Return a field's value as data from which ``loaded_field`` makes an equal one. Raises SerializationError."""
    value = target[name] if isinstance(target, dict) else getattr(target, name)
    converter = _converter(target.__class__, name)
    with suppress(ValueError, SerializationError):
        data = decode_state(encode_state({name: converter.dump_python(value, round_trip=True, warnings=False)}))[name]
        if loaded_field(target, name, data) == value:
            return data
    raise SerializationError(
        f"the persisted field {name!r} can't be stored and loaded unchanged: put only data into it, and annotate it"
        " with its exact type, such as list[Item]"
    )


@lru_cache(maxsize=256)
def _converter(cls: Any, name: str) -> TypeAdapter[Any]:
    """Return the converter for a field's annotation; without a usable one, it takes only standard Python values."""
    with suppress(LookupError, NameError, PydanticUserError):
        if issubclass(cls, BaseModel):
            return TypeAdapter(cls.model_fields[name].rebuild_annotation())
        declared = getattr(cls, "__dataclass_fields__", {}).get(name)
        annotation = getattr(cls, "__annotations__", {})[name] if declared is None else declared.type
        # Only this one is resolved, since another field's class may be imported under TYPE_CHECKING.
        alone = SimpleNamespace(__annotations__={name: annotation})
        return TypeAdapter(get_type_hints(alone, vars(sys.modules[cls.__module__]), include_extras=True)[name])
    return TypeAdapter(Any)
