"""Which messages an agent answers, as JSON Schemas: for callers that don't have its classes."""

from __future__ import annotations

import inspect
from functools import cache
from types import SimpleNamespace
from typing import Any

from autogen_core import Agent
from pydantic import TypeAdapter
from pydantic.errors import PydanticInvalidForJsonSchema, PydanticSchemaGenerationError, PydanticUndefinedAnnotation

from zmqagents._tasks import raise_if_interrupted
from zmqagents.runtime.serialization.registry import PayloadRegistry

_FRAMEWORKS = {"autogen_core", "autogen_agentchat", "autogen_ext"}
"""What their agents say to each other is no business of others."""

_CALL: Any = SimpleNamespace(is_rpc=True)


def message_schemas(cls: type[Agent], payloads: PayloadRegistry) -> dict[str, dict[str, Any]]:
    """The schema of each message that the class answers in a call, by type name, described by its handler's docstring.

    Messages without a schema, such as those of Protobuf, are left out.
    """
    schemas = {}
    for name in dir(cls):
        handler = getattr(cls, name, None)
        if getattr(handler, "is_message_handler", False) is not True or not _is_called(handler):
            continue
        for message_class in getattr(handler, "target_types", ()):
            schema = None if message_class.__module__.startswith("zmqagents.") else _schema(message_class)
            if schema is not None:
                described = inspect.getdoc(handler) or schema.get("description")
                schemas[payloads.name_of(message_class)] = schema | ({"description": described} if described else {})
    return schemas


def _is_called(handler: Any) -> bool:
    """Whether calls reach the handler, and not events alone."""
    if handler.__module__.partition(".")[0] in _FRAMEWORKS:
        return False
    try:
        return bool(handler.router(None, _CALL))
    except BaseException as error:  # noqa: BLE001 - a `match` of the user's, which asks for a real message: so it may be a call
        raise_if_interrupted(error)
        return True


@cache
def _schema(cls: Any) -> dict[str, Any] | None:
    try:
        return TypeAdapter(cls).json_schema()
    except (PydanticInvalidForJsonSchema, PydanticSchemaGenerationError, PydanticUndefinedAnnotation):
        return None
