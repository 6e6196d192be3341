"""Subclasses of RemoteCallError that also derive from the known base classes of a remote exception.

So ``except ValueError`` catches an unknown subclass of ValueError, as it does in one process, and so does
``except RemoteCallError``.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from pydantic import ValidationError
from pydantic_core import PydanticCustomError

from zmqagents.errors import RemoteCallError

Bases = tuple[type[BaseException], ...]


def qualified_names(cls: type) -> list[str]:
    """Its module and name. A class of the running script also has the name under which other processes import it."""
    modules = [cls.__module__]
    if cls.__module__ in ("__main__", "__mp_main__"):  # the latter in a child that multiprocessing has spawned
        script = sys.modules.get(cls.__module__)
        if spec := getattr(script, "__spec__", None):
            modules.append(spec.name)
        elif path := getattr(script, "__file__", None):
            modules.append(Path(path).stem)
    return [f"{module}.{cls.__qualname__}" for module in modules]


def nearest(classes: Sequence[type[BaseException]]) -> Bases:
    """The classes without those that RemoteCallError or another one of them already derives from."""
    unique: list[Any] = list(dict.fromkeys([RemoteCallError, *classes]))
    return tuple(cls for cls in unique[1:] if not any(other is not cls and issubclass(other, cls) for other in unique))


@lru_cache(maxsize=256)  # peers choose the combinations
def combined_class(bases: tuple[Any, ...], reduce: Callable[[Any], Any]) -> Any:
    """A subclass of RemoteCallError and ``bases`` that prints as a RemoteCallError. Raises TypeError if none exists."""
    namespace = {
        "__module__": RemoteCallError.__module__,
        "__init__": lambda *_: None,
        "__str__": lambda self: str(RemoteCallError(self.type_name, self.message)),
        "__repr__": lambda self: f"RemoteCallError({str(self)!r})",
        "__reduce__": reduce,
        "__eq__": object.__eq__,  # a dataclass would compare attributes that may be missing
        "__hash__": object.__hash__,
    }
    return type(RemoteCallError.__name__, (RemoteCallError, *bases), namespace)


def validation_args(error: ValidationError) -> list[Any]:
    """Title and errors as JSON, without the input values, which may be secrets."""
    return [error.title, json.loads(error.json(include_url=False, include_input=False))]


def validation_error(cls: type[ValidationError], args: list[Any]) -> ValidationError:
    """The inverse of ``validation_args``."""
    title, lines = args
    details: list[Any] = [
        {
            "type": PydanticCustomError(line["type"], line["msg"], line.get("ctx")),
            "loc": tuple(line["loc"]),
            "input": None,
        }
        for line in lines
    ]
    return cls.from_exception_data(title, details)
