"""The packages whose private names we use: their newest tested versions, and the check that those names exist."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping
from importlib import metadata
from typing import Any

NEWEST_TESTED = {
    "agent-framework-core": "1.29.0",
    "autogen-agentchat": "0.7.5",
    "autogen-ext": "0.7.5",
    "langgraph": "1.3.7",
    "langgraph-prebuilt": "1.2.0",
    "openai-agents": "0.30.0",
    "pydantic-ai-slim": "2.85.0",
    "uvicorn": "0.59.1",
}
"""The versions that tools/constraints.txt pins."""

FRAMEWORKS = {
    "agent_framework": "agent-framework-core",
    "agentchat": "autogen-agentchat",
    "langgraph": "langgraph",
    "openai_agents": "openai-agents",
    "pydantic_ai": "pydantic-ai-slim",
}
"""The distribution of each framework, by the subpackage with its adapter."""

_COMPANIONS = {"langgraph": ["langgraph-prebuilt"]}  # ToolNode is released separately


class Versions:
    """Compares the installed versions of a distribution and its companions with the newest tested ones."""

    def __init__(self, distribution: str) -> None:
        names = [distribution, *_COMPANIONS.get(distribution, ())]
        found = {name: version for name in names if (version := installed_version(name))}
        pins = {name: NEWEST_TESTED[name] for name in names if name in NEWEST_TESTED}
        releases = [(_release(found[name]), _release(pins[name])) for name in found.keys() & pins.keys()]
        self.is_newer = any(installed > tested for installed, tested in releases)
        self.is_older = not self.is_newer and any(installed < tested for installed, tested in releases)
        self.installed = " with ".join(f"{name} {version}" for name, version in found.items()) or distribution
        self.tested = " ".join(f"{name}=={version}" for name, version in pins.items())
        """The tested versions, as arguments for pip; empty if no version is pinned."""


def installed_version(distribution: str) -> str | None:
    """Return its version, or None if it is missing or has no metadata, as in a frozen application."""
    try:
        return metadata.version(distribution)
    except metadata.PackageNotFoundError:
        return None


def _release(version: str) -> list[int]:
    """Return the major, minor and patch numbers. A pre-release counts as its release."""
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def version_advice(distribution: str) -> str:
    """Return what to do if the installed version of a distribution doesn't work."""
    versions = Versions(distribution)
    if not versions.tested:
        return f"upgrade zmqagents and {distribution}"
    if versions.is_newer:
        return f"upgrade zmqagents, or downgrade to the newest tested version: pip install {versions.tested}"
    if versions.is_older:
        return f"upgrade to the newest tested version: pip install {versions.tested}"
    return f"this is the newest tested version, so reinstall it: pip install --force-reinstall {versions.tested}"


def require_names(distribution: str, names_by_owner: Mapping[Any, str]) -> None:
    """Raise ImportError unless each owner has its names, which are separated by spaces.

    A module's names are its attributes, and a function's its parameters. Those of a class include the attributes that
    its methods refer to.
    """
    missing = [
        f"{getattr(owner, '__qualname__', owner.__name__)}.{name}"
        for owner, names in names_by_owner.items()
        for name in sorted(set(names.split()) - _names_of(owner))
    ]
    if missing:
        raise ImportError(
            f"zmqagents can't use {Versions(distribution).installed}, which has no"
            f" {', '.join(missing)}; {version_advice(distribution)}"
        )


def _names_of(owner: Any) -> set[str]:
    if inspect.isfunction(owner):
        return set(inspect.signature(owner).parameters)
    names = set(dir(owner))
    for cls in getattr(owner, "__mro__", ()):
        for method in filter(inspect.isfunction, vars(cls).values()):
            names.update(inspect.unwrap(method).__code__.co_names)
    return names
