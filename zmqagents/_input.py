"""Reads files and settings as editors, shells and environment files leave them. Validation is the caller's job."""

from __future__ import annotations

import codecs
import json
import re
from typing import BinaryIO

from zmqagents._secrets import has_credentials

BOM = "\ufeff"
_CHUNK_BYTES = 1 << 20
_QUOTES = "\"'"
_FLAGS = dict.fromkeys(("1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off"), False)


def text_decoder(start: bytes) -> codecs.IncrementalDecoder:
    """Return the decoder for a file that starts with these four or more bytes: UTF-8, UTF-16 or UTF-32.

    Windows PowerShell redirects output as UTF-16, or with a byte order mark. Without a mark, the first character must
    be ASCII.
    """
    return codecs.getincrementaldecoder(json.detect_encoding(start))()


def decode_text(content: bytes) -> str:
    """Decode a whole file. Raises ValueError, which doesn't quote the content."""
    try:
        return text_decoder(content).decode(content, final=True).lstrip(BOM)
    except UnicodeDecodeError as error:
        raise ValueError(f"byte {error.start} is not valid {error.encoding}; save the file as UTF-8") from None


def read_text(file: BinaryIO, max_bytes: int) -> str | None:
    """Read and decode a stream. Returns None as soon as its text is certain to exceed ``max_bytes`` in UTF-8."""
    content = bytearray(chunk := file.read(_CHUNK_BYTES))
    unit_bytes = {"utf-16": 2, "utf-32": 4}.get(json.detect_encoding(chunk)[: len("utf-16")], 1)
    while chunk and len(content) <= (max_bytes + len(codecs.BOM_UTF8)) * unit_bytes:
        content += (chunk := file.read(_CHUNK_BYTES))
    return None if chunk else decode_text(bytes(content))


def strip_quotes(text: str) -> str:
    """Strip the spaces and the pair of quotes that ``docker --env-file`` and ``set`` in cmd.exe pass on."""
    text = text.lstrip(BOM).strip()
    return text[1:-1].strip() if is_quoted(text) else text


def is_quoted(text: str) -> bool:
    """Return whether the text starts and ends with the same kind of quote."""
    return len(text) > 1 and text[0] == text[-1] and text[0] in _QUOTES


def parse_flag(text: str) -> bool | None:
    """Return the meaning of ``1``, ``true``, ``no``, ``off`` and the like; None for anything else."""
    return _FLAGS.get(strip_quotes(text).lower())


def split_list(text: str) -> tuple[str, ...]:
    """Return the non-empty items of a comma-separated list, without quotes. An item may contain spaces."""
    return _split(text, ",")


def split_endpoints(text: str) -> tuple[str, ...]:
    """Split a list of endpoints at commas, spaces and semicolons. A bare ``host:port`` gets ``tcp://``."""
    return tuple(map(_with_scheme, _split(text, r"[\s;,]")))


def listen_address(text: str) -> str:
    """Return ``[tcp://]ADDRESS:PORT`` with a numeric address in place of ``localhost``."""
    return re.sub(r"(?i)^(tcp://)?localhost:", r"\g<1>127.0.0.1:", strip_quotes(text))


def _split(text: str, separator: str) -> tuple[str, ...]:
    parts = [text] if has_credentials(text) else re.split(separator, text)  # half a password would not be recognised
    return tuple(item for part in parts if (item := part.strip().strip(_QUOTES).strip()))


def _with_scheme(endpoint: str) -> str:
    scheme, separator, rest = endpoint.partition("://")
    if separator:
        return f"{scheme.lower()}://{rest.removesuffix('/')}"
    return f"tcp://{endpoint}" if ":" in endpoint else endpoint
