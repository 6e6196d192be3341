"""Turns a failed import of an optional dependency into an error that says which extra to install."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit


def _origin() -> dict[str, Any]:
    """Return where the installer got this package from, as PEP 610 records it; empty if from an index."""
    from importlib import metadata  # noqa: PLC0415 - slow to import, and needed only for an error

    # A clone's own egg-info comes first on the path if the clone is the working directory, and records no origin.
    distributions = list(metadata.distributions(name="zmqagents"))
    for distribution in distributions:
        if recorded := distribution.read_text("direct_url.json"):
            return dict(json.loads(recorded))
    is_installed = any(distribution.read_text("RECORD") for distribution in distributions)
    return {} if is_installed else {"url": Path(__file__).resolve().parents[1].as_uri()}  # a clone on the path


def _install_command(extras: str) -> str:
    """Return the pip command for these extras, which installs from where this package came from."""
    from urllib.request import url2pathname  # noqa: PLC0415 - as above

    origin = _origin()
    url = origin.get("url", "")
    if repository := origin.get("vcs_info"):
        return f"pip install 'zmqagents[{extras}] @ {repository['vcs']}+{url}@{repository['commit_id']}'"
    if not url.startswith("file:"):
        return f"pip install 'zmqagents[{extras}] @ {url}'" if url else f"pip install 'zmqagents[{extras}]'"
    path = url2pathname(urlsplit(url).path)
    editable = "-e " if origin.get("dir_info", {}).get("editable") else ""
    return f"pip install {editable}'{path}[{extras}]'"


def install_hint(*extras: str) -> str:
    """Return advice on how to install these extras."""
    return f"install it: {_install_command(','.join(extras))}"


@contextmanager
def importing_extra(*extras: str) -> Iterator[None]:
    """Wrap the imports of packages that these extras install.

    Raises:
        ImportError: One is missing or too old. The message names the extras.
    """
    try:
        yield
    except ImportError as error:
        if ": pip install " in str(error):  # a nested import has added its own hint
            raise
        kind = ModuleNotFoundError if isinstance(error, ModuleNotFoundError) else ImportError
        raise kind(f"{error}; {install_hint(*extras)}", name=error.name) from error
