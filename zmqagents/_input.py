"""Decodes files, and splits settings. Validation is the caller's job."""

from __future__ import annotations

import re
from collections.abc import Mapping

from zmqagents._secrets import has_credentials
from zmqagents.errors import ConfigError

ENCODING = "utf-8-sig"  # Notepad may write a byte order mark
CONVERT_ADVICE = (
    "If it is UTF-16, as from > in Windows PowerShell, convert it with"
    " `(umask 077 && iconv -f UTF-16 -t UTF-8 OLD > NEW)`, or in PowerShell with"
    " `Get-Content -Encoding Unicode OLD | Set-Content -Encoding UTF8 NEW`"
)
QUOTES = ('"', "'")
_FLAGS = dict.fromkeys(("1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off"), False)


def decode_text(content: bytes) -> str:
    """Decode UTF-8. Raises ValueError, which doesn't quote the content."""
    try:
        text = content.decode(ENCODING)
    except UnicodeDecodeError:
        text = None
    if text is None or "\0" in text:  # UTF-16 without a byte order mark can be valid UTF-8
        raise ValueError(f"it is not UTF-8 text: save the file as UTF-8. {CONVERT_ADVICE}")
    return text


def read_variable(environment: Mapping[str, str], name: str) -> str:
    """Return a variable without surrounding spaces; "" if it is not set. Raises ConfigError if it is in quotes."""
    text = environment.get(name, "").strip()
    refuse_quotes(name, text)
    return text


def refuse_quotes(setting: str, text: str) -> None:
    """Raise ConfigError if the value starts with a quote. The error doesn't show the value."""
    if text.lstrip().startswith(QUOTES):
        raise ConfigError(
            f"{setting} starts with a quote: remove the quotes. `docker --env-file` and cmd.exe pass them on as a part"
            " of the value"
        )


def is_quoted(text: str) -> bool:
    """Return whether the text starts and ends with the same kind of quote."""
    return len(text) > 1 and text[0] == text[-1] and text[0] in QUOTES


def parse_flag(text: str) -> bool | None:
    """Return the meaning of ``1``, ``true``, ``no``, ``off`` and the like; None for anything else."""
    return _FLAGS.get(text.strip().lower())


def split_list(text: str) -> tuple[str, ...]:
    """Return the non-empty items of a comma-separated list. An item may contain spaces."""
    return _split(text, ",")


def split_endpoints(text: str) -> tuple[str, ...]:
    """Split a list of endpoints at commas, spaces and semicolons. A bare ``host:port`` gets ``tcp://``."""
    return tuple(map(_with_scheme, _split(text, r"[\s;,]")))


def listen_address(text: str) -> str:
    """Return ``[tcp://]ADDRESS:PORT`` with a numeric address in place of ``localhost``."""
    return re.sub(r"(?i)^(tcp://)?localhost:", r"\g<1>127.0.0.1:", text.strip())


def _split(text: str, separator: str) -> tuple[str, ...]:
    parts = [text] if has_credentials(text) else re.split(separator, text)  # half a password would not be recognised
    return tuple(item for part in parts if (item := part.strip()))


def _with_scheme(endpoint: str) -> str:
    scheme, separator, rest = endpoint.partition("://")
    if separator:
        return f"{scheme.lower()}://{rest.removesuffix('/')}"
    return f"tcp://{endpoint}" if ":" in endpoint else endpoint
