"""Checks, when an adapter is imported, that its framework still has the private names that the adapter uses."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from importlib import metadata
from typing import Any


def require_names(distribution: str, names_by_owner: Mapping[Any, str]) -> None:
    """Raise ImportError unless each owner has its names, which are separated by spaces.

    A module's names are its attributes, and a function's its parameters. Those of a class include the attributes that
    its methods refer to.
    """
    missing = [
        f"{owner.__name__}.{name}"
        for owner, names in names_by_owner.items()
        for name in sorted(set(names.split()) - _names_of(owner))
    ]
    if missing:
        raise ImportError(
            f"zmqagents can't host agents of {distribution} {metadata.version(distribution)}, which has no"
            f" {', '.join(missing)}: upgrade zmqagents, or install an earlier {distribution}"
        )


def _names_of(owner: Any) -> set[str]:
    if inspect.isfunction(owner):
        return set(inspect.signature(owner).parameters)
    names = set(dir(owner))
    for cls in getattr(owner, "__mro__", ()):
        for method in filter(inspect.isfunction, vars(cls).values()):
            names.update(inspect.unwrap(method).__code__.co_names)
    return names
