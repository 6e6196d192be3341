"""Lets agents handle message classes that AutoGen has no serializer for.

When an agent is registered, AutoGen's ``try_get_known_serializers_for_type`` is asked about each message class. It
raises for dataclasses with unions, nested dataclasses or nested models, and finds nothing for texts and numbers. Such
an agent can't be registered with any runtime. ``install_autogen_extension`` replaces the function in all AutoGen
modules that import it. The new one asks AutoGen first, and uses our serializer only if AutoGen has none. So nothing
changes for classes that AutoGen supports.

Rejected: overriding ``_handles_types`` in a class of ours, because agents would have to change their base class;
catching the error in the runtime, because the agent's class raises it before the runtime is called.
"""

from __future__ import annotations

import importlib
import threading
from collections.abc import Callable
from typing import Any, get_origin

from autogen_core import MessageSerializer

from zmqagents.runtime.serialization.json_codecs import JsonSerializer, TaggedJsonSerializer
from zmqagents.runtime.serialization.names import is_structured
from zmqagents.runtime.serialization.values import VALUE_SERIALIZERS

_Lookup = Callable[[type[Any]], list[MessageSerializer[Any]]]

_NAME = "try_get_known_serializers_for_type"
# Each of these modules has imported the function by name.
_HOLDERS = (
    "autogen_core._serialization",
    "autogen_core._base_agent",
    "autogen_core._routed_agent",
    "autogen_core._closure_agent",
    "autogen_core",
)
_MARK = "__zmqagents_extension__"
_lock = threading.Lock()


def install_autogen_extension() -> None:
    """Extend AutoGen's lookup of serializers in this process. Calling it again does nothing."""
    with _lock:
        for holder in map(importlib.import_module, _HOLDERS):
            current: _Lookup = getattr(holder, _NAME)
            if not hasattr(current, _MARK):
                setattr(holder, _NAME, _extended(current))


def _extended(original: _Lookup) -> _Lookup:
    def try_get_known_serializers_for_type(cls: type[Any]) -> list[MessageSerializer[Any]]:
        """AutoGen's serializers for a message type, else those of zmqagents."""
        try:
            return original(cls) or _own_serializers(cls)
        except (ValueError, TypeError):  # TypeError: list[str] and the like are not classes
            own = _own_serializers(cls)
            if not own:
                raise
            return own

    setattr(try_get_known_serializers_for_type, _MARK, True)
    return try_get_known_serializers_for_type


def _own_serializers(annotation: Any) -> list[MessageSerializer[Any]]:
    cls = get_origin(annotation) or annotation
    if is_structured(cls):
        return [JsonSerializer(cls), TaggedJsonSerializer(cls)]
    return list(VALUE_SERIALIZERS.get(cls, ()))
