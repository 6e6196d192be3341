"""Names of message classes: the type names of AutoGen, and the class keys in type tables.

A *type name* is sent with each payload. It is the bare class name, or the full name of a Protobuf message, as in
AutoGen. A *class key* (``module:Qualified.Name``) appears in the type table of a tagged document, for a class inside
the payload. Neither ever causes an import: a key is only compared with loaded subclasses of the declared class. The
module distinguishes classes of the same name. If the module is not loaded here, such as the other process's
``__main__``, a unique class of that name is used. That also finds a class that a deploy has moved to another module.
"""

from __future__ import annotations

import dataclasses
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from pathlib import PurePath
from types import GenericAlias
from typing import Any, TypeGuard, cast

from autogen_core import BaseAgent
from google.protobuf.message import Message
from pydantic import BaseModel

from zmqagents.runtime.serialization.shape import UnfitError

# Found classes by (declared class, key). Limited, as keys come from peers and several can mean one class.
_MAX_MEMO_ENTRIES = 4096
_memo: dict[tuple[type, str], type] = {}

_MODULE_PART = re.compile(r"[\w.]+:")
_QUALIFIER = re.compile(r"(?:[^\W\d]\w*\.)+| at 0x[0-9a-fA-F]+")  # in the repr of an annotation
_INSTALL_FOLDERS = frozenset({"site-packages", "dist-packages"})


def type_name(cls: type[Any]) -> str:
    """The type name of the class, as AutoGen defines it."""
    if issubclass(cls, Message) and cls.DESCRIPTOR is not None:
        return str(cls.DESCRIPTOR.full_name)
    return cls.__name__


def describe(cls: type[Any]) -> str:
    """``module.qualname``, for messages to people."""
    return f"{cls.__module__}.{cls.__qualname__}"


def is_class(candidate: object) -> TypeGuard[type[Any]]:
    """Whether it is a class. ``list[int]`` isn't one, though Python 3.10 says so."""
    return isinstance(candidate, type) and not isinstance(candidate, GenericAlias)


def is_structured(cls: object) -> bool:
    """Whether ``cls`` is a dataclass or a pydantic model, whose instances are built from named fields."""
    if not is_class(cls):
        return False
    return dataclasses.is_dataclass(cls) or (issubclass(cls, BaseModel) and cls is not BaseModel)


def is_message_class(cls: object) -> bool:
    """Whether ``cls`` needs no serializer from the user: a dataclass, a pydantic model or a Protobuf message."""
    return is_structured(cls) or (is_class(cls) and issubclass(cls, Message) and cls.DESCRIPTOR is not None)


def _make_key(cls: type[Any]) -> str:
    generic = getattr(cls, "__pydantic_generic_metadata__", None)
    if generic and generic["origin"] is not None:
        arguments = (class_key(arg) if is_class(arg) else repr(arg) for arg in generic["args"])
        return f"{class_key(generic['origin'])}[{','.join(arguments)}]"
    return f"{cls.__module__}:{cls.__qualname__}"


# Limited, as classes that are created at run time would otherwise never be freed.
class_key = cast(Callable[[type[Any]], str], lru_cache(maxsize=4096)(_make_key))
"""``module:qualname``; for ``Model[Arg]`` of pydantic, the keys of the generic model and of its arguments."""


def short_key(key: str) -> str:
    """A class key without its modules, including those of its type arguments."""
    name, bracket, arguments = _MODULE_PART.sub("", key).partition("[")
    return name + bracket + _QUALIFIER.sub("", arguments)


def may_have_moved(cls: type[Any], module: str) -> bool:
    """Whether ``cls`` may be the class of the same name that ``module`` defined in another release of the application.

    Names such as ``Status`` are common, so a library's class never stands in for that of another package.
    """
    present = loaded_by_key(f"{module}:{cls.__qualname__}")
    if present is not None:
        return present is cls
    package = _package_of(cls.__module__)
    if package == _package_of(module):
        return True
    if package == "zmqagents" or package in sys.stdlib_module_names:
        return False
    path = getattr(sys.modules.get(cls.__module__), "__dict__", {}).get("__file__") or ""
    is_installed = not _INSTALL_FOLDERS.isdisjoint(PurePath(path).parts)
    return not is_installed or (package in _packages_with_agents() and not package.startswith("autogen_"))


def _package_of(module: str) -> str:
    return module.partition(".")[0]


def _packages_with_agents() -> set[str]:
    """An installed package that defines agents counts as part of the application."""
    return {_package_of(cls.__module__) for cls in subclasses(BaseAgent)}


def is_current(cls: type[Any]) -> bool:
    """Whether the name of ``cls`` in its module still refers to it; a notebook cell may have redefined it."""
    return loaded_by_key(f"{cls.__module__}:{cls.__qualname__}") is cls


def latest(cls: type[Any]) -> type[Any]:
    """The newest definition of a class, which a notebook or Streamlit may have executed again."""
    bound: object = getattr(sys.modules.get(cls.__module__), cls.__qualname__, None)
    if bound is cls:  # the usual case, for each response
        return cls
    key = class_key(cls)
    found = loaded_by_key(key)
    return found if found is not cls and is_class(found) and class_key(found) == key else cls


def loaded_by_key(key: str) -> object:
    """What ``module:qualname`` refers to now, or None. Avoids ``getattr``, with which a lazy module would import."""
    module, _, qualname = key.partition(":")
    found: object = sys.modules.get(module)
    for part in qualname.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def choose(candidates: Iterable[type[Any]], key: str) -> type[Any] | None:
    """The candidate with this key; None if there is none.

    Raises UnfitError, naming them, if it could be several.
    """
    classes = list(candidates)
    short = short_key(key)
    matching = [c for c in classes if class_key(c) == key]
    matching = matching or [c for c in classes if short_key(class_key(c)) == short]
    if len(matching) > 1:
        matching = [c for c in matching if is_current(c)] or matching
    if len(matching) > 1:
        raise UnfitError(f"{key!r} could be any of {', '.join(sorted(map(describe, matching)))}: rename all but one")
    return matching[0] if matching else None


def loaded_subclass(declared: type[Any], key: str) -> type[Any] | None:
    """The loaded dataclass or model with this key that is ``declared`` or a subclass of it; None if there is none.

    Raises UnfitError if ``key`` could mean several.
    """
    found = _memo.get((declared, key))
    if found is None or (found is not declared and latest(found) is not found):
        found = choose(filter(is_structured, subclasses(declared)), key)
        if found is not None:
            if len(_memo) >= _MAX_MEMO_ENTRIES:
                _memo.clear()
            _memo[declared, key] = found
    return found


def subclasses(declared: type[Any]) -> Iterator[type[Any]]:
    """The class and all its loaded subclasses, at any depth."""
    seen: set[type[Any]] = set()
    pending = [declared]
    while pending:
        cls = pending.pop()
        if cls not in seen:
            seen.add(cls)
            pending.extend(type.__subclasses__(cls))
            yield cls
