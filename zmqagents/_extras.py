"""Turns a failed import of an optional dependency into an error that says which extra to install."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

MIN_PYTHON = {"agent-framework": (3, 11)}
"""The extras that need a newer Python than this package. On an older one, pip installs nothing for them."""


def install_hint(*extras: str) -> str:
    """How to get these extras on this Python."""
    command = f"pip install 'zmqagents[{','.join(extras)}]'"
    for extra in extras:
        if sys.version_info < (needed := MIN_PYTHON.get(extra, (3,))):
            wanted, running = (".".join(map(str, version[:2])) for version in (needed, sys.version_info))
            return f"the extra {extra} needs Python {wanted} or later, and this is {running}; there, run: {command}"
    return f"install it: {command}"


@contextmanager
def importing_extra(*extras: str) -> Iterator[None]:
    """Wrap the imports of packages that these extras install.

    Raises:
        ImportError: One is missing or too old. The message names the extras.
    """
    try:
        yield
    except ImportError as error:
        if "pip install 'zmqagents[" in str(error):  # a nested import has added its own hint
            raise
        kind = ModuleNotFoundError if isinstance(error, ModuleNotFoundError) else ImportError
        raise kind(f"{error}; {install_hint(*extras)}", name=error.name) from error
