"""Finds a message class by its type name among the classes that are already loaded. No name is ever imported."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterable, Iterator
from typing import Any

from zmqagents.errors import SerializationError
from zmqagents.runtime.serialization import content_types
from zmqagents.runtime.serialization.names import describe, is_class, is_current, is_message_class, type_name

# No real class name is longer.
_MAX_NAME_CHARS = 512

_SERIALIZER_NAMES = {
    content_types.JSON: "zmqagents.JsonSerializer",
    content_types.TAGGED_JSON: "zmqagents.JsonSerializer",
    content_types.MSGPACK: "zmqagents.MsgpackSerializer",
    content_types.CBOR: "zmqagents.CborSerializer",
    content_types.PROTOBUF: "autogen_core.try_get_known_serializers_for_type",
}

_MODELS = "autogen_core.models"
_AUTOGEN_MODULES = (
    "autogen_core",
    _MODELS,
    "autogen_core.code_executor",
    "autogen_core.memory",
    "autogen_core.tools",
    "autogen_agentchat.base",
    "autogen_agentchat.messages",
)
# Their module is imported when the first one arrives: a caller of a ToolAgent may never have imported it.
_MODEL_MESSAGES = frozenset({
    "AssistantMessage", "CreateResult", "FunctionExecutionResult", "FunctionExecutionResultMessage",
    "RequestUsage", "SystemMessage", "UserMessage",
})  # fmt: skip


def loaded_class(name: str, modules: Iterable[str]) -> type[Any] | None:
    """The message class with this type name in one of the modules; None if there is none.

    Raises SerializationError, naming them, if there are several.
    """
    if not name or len(name) > _MAX_NAME_CHARS:
        return None
    found = {cls for module in modules for cls in _in_module(module, name)}
    if len(found) > 1:
        found = {cls for cls in found if is_current(cls)} or found
    if len(found) > 1:
        raise SerializationError(namesakes(name, found))
    return next(iter(found), None)


def autogen_class(name: str) -> type[Any] | None:
    """The public message class of AutoGen with this type name; None if there is none."""
    if name in _MODEL_MESSAGES and _MODELS not in sys.modules:
        importlib.import_module(_MODELS)
    return None if name == "UnknownPayload" else loaded_class(name, _AUTOGEN_MODULES)


def how_to_register(name: str, content_type: str = content_types.JSON) -> str:
    """Advice for a process that can't read messages of this type name and content type."""
    serializer = _SERIALIZER_NAMES.get(content_type)
    if serializer is None:
        return f"pass a serializer for {content_type} to runtime.add_message_serializer(...)"
    return f"import the class and call runtime.add_message_serializer({serializer}({name.rpartition('.')[2]}))"


def namesakes(name: str, classes: Iterable[type[Any]]) -> str:
    """Why several classes with one type name are a problem, and what to do."""
    names = sorted(map(describe, classes))
    which = " and ".join(names) if len(set(names)) > 1 else f"two definitions of {names[0]}"
    return (
        f"several message classes have the type name {name!r}: {which}; rename one, or give one a type name of its own "
        f"on every process: runtime.add_message_serializer(zmqagents.JsonSerializer({names[-1]}, type_name=...))"
    )


def _in_module(module: str, name: str) -> Iterator[type[Any]]:
    space = getattr(sys.modules.get(module), "__dict__", {})
    # pydantic's "Model[Arg]" is a subclass of Model; Protobuf's "package.Outer.Inner" ends in attribute names.
    generic, bracket, _ = name.partition("[")
    if bracket:
        origin = space.get(generic)
        parametrized: list[type[Any]] = type.__subclasses__(origin) if is_class(origin) else []
        yield from (cls for cls in parametrized if _has_type_name(cls, name))
        return
    parts = name.split(".")
    for start in range(len(parts)):
        found: Any = space.get(parts[start])
        for part in parts[start + 1 :]:
            found = getattr(found, "__dict__", {}).get(part)
        if _has_type_name(found, name):
            yield found


def _has_type_name(found: Any, name: str) -> bool:
    return is_message_class(found) and type_name(found) == name
