"""The file of ``zmqagents dev --env-file``."""

from __future__ import annotations

import io
import os
import sys
from pathlib import Path

from zmqagents._secret_files import explain, read_text
from zmqagents.errors import ConfigError

_RESERVED = "ZMQAGENTS_"  # the file may be meant for production, and would point the worker at its store


def load_env_file(path: Path) -> list[str]:
    """Set the variables that aren't set yet, and return the names of those that are ignored. Raises ConfigError."""
    from dotenv import load_dotenv  # noqa: PLC0415 - only the dev server has it

    inherited = set(os.environ)
    try:
        load_dotenv(stream=io.StringIO(read_text(path), newline=None))
    except UnicodeEncodeError:  # from `os.environ`; given the raw bytes instead, it would return a garbled text
        raise ConfigError(
            f"--env-file {path}: the locale's encoding, {sys.getfilesystemencoding()}, lacks some of its characters:"
            " set PYTHONUTF8=1 in your shell, or use a UTF-8 locale"
        ) from None
    except (OSError, ValueError) as error:
        raise ConfigError(f"--env-file {path}: {explain(error)}") from None
    ignored = sorted(name for name in os.environ.keys() - inherited if name.startswith(_RESERVED))
    for name in ignored:
        del os.environ[name]
    return ignored
