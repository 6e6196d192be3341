"""Patches a method in each class that implements it, for AutoGen's abstract model clients, tools and workbenches."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from zmqagents.runtime.api.agents import patch

Wrap: TypeAlias = Callable[[Any], Any]

_watched: set[type[Any]] = set()


def wrap_method(cls: type[Any], name: str, wrap: Wrap) -> bool:
    """Wrap the method in the class that defines it, unless it is abstract. Returns False if it is no plain function."""
    owner = next((base for base in cls.__mro__ if name in vars(base)), None)
    if owner is None or not inspect.isfunction(method := vars(owner)[name]):
        return False
    if not getattr(method, "__isabstractmethod__", False):
        patch(owner, name, wrap)
    return True


def wrap_subclasses(base: Any, wrappers: Mapping[str, Wrap]) -> None:
    """Wrap these methods in the class and its subclasses, also in later ones: ``load_component`` imports its class."""

    def wrap_class(cls: type[Any]) -> None:
        for name, wrap in wrappers.items():
            wrap_method(cls, name, wrap)

    def init_subclass(cls: type[Any], /, **options: Any) -> None:
        super(base, cls).__init_subclass__(**options)
        wrap_class(cls)

    if base not in _watched:
        _watched.add(base)
        base.__init_subclass__ = classmethod(init_subclass)
    classes = [base]
    for cls in classes:  # it grows
        classes += cls.__subclasses__()
        wrap_class(cls)
