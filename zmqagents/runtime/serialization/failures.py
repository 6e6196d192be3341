"""Stores an exception so that a replay can raise it again.

Unlike an exception from a peer, it gets its own class whenever that is loaded, because the code that caught the
original must catch it too. A stored name never causes an import.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from zmqagents.protocol.wire.frames import Error, ErrorCode
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry


def dump_failure(error: Exception) -> dict[str, Any]:
    """The exception as JSON data, without those of its attributes that are not."""
    frame = ExceptionRegistry().encode(0, ErrorCode.RAISED, error)
    classes = {_lineage(type(one)) for one in _with_members(error)}
    return {"name": frame.exception, "text": frame.text, "detail": frame.payload.decode(), "classes": sorted(classes)}


def load_failure(stored: Mapping[str, Any]) -> BaseException:
    """The inverse of ``dump_failure``. A class that is not loaded yields a RemoteCallError with its known bases."""
    names = {lineage.partition(" ")[0] for lineage in stored["classes"]}
    loaded = [cls for cls in _subclasses(Exception) if _name(cls) in names and _lineage(cls) in stored["classes"]]
    registry = ExceptionRegistry(cls for cls in loaded if not issubclass(cls, StopIteration | StopAsyncIteration))
    detail = json.loads(stored["detail"] or "{}")
    detail.pop("traceback", None)  # it would become a note, which frameworks may show to the model
    frame = Error(0, ErrorCode.RAISED, stored["name"], stored["text"], json.dumps(detail).encode())
    return registry.decode(frame, "an earlier attempt")


def _with_members(error: BaseException) -> Iterator[BaseException]:
    yield error
    members = getattr(error, "exceptions", ())
    for member in members if isinstance(members, tuple) else ():
        if isinstance(member, BaseException):
            yield from _with_members(member)


def _subclasses(base: type[Exception]) -> Iterator[type[Exception]]:
    for cls in base.__subclasses__():
        yield cls
        yield from _subclasses(cls)


def _name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def _lineage(cls: type) -> str:
    """Includes the base classes, since a library may give several classes one name, as Pydantic AI does."""
    return " ".join(map(_name, cls.__mro__))
