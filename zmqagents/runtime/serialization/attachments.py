"""Keeps large bytes and arrays out of a message's JSON, and reads them without Base64 (``protocol/wire/attached.py``).

**Writing.** The JSON codecs run as always, but write a *stand-in* in place of a long Base64 string. The JSON is then
cut at the stand-ins. All but ``bytes`` is copied at once, so the sender may overwrite it.

**Reading.** The JSON is parsed with stand-ins, and the shapes say which of them are at a path for bytes or an array.
Only if all are, they are replaced by their attachments and the message is built. Otherwise, as when a field has another
type in this process, the whole JSON is read. So the class is built once, and its code never sees a stand-in.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator
from typing import Any, TypeAlias

from msgspec import json, to_builtins

from zmqagents._platform import environment
from zmqagents.protocol.wire.attached import MAX_ATTACHMENTS, MIN_BYTES, Attached
from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.serialization import json_text
from zmqagents.runtime.serialization.json_text import LongText
from zmqagents.runtime.serialization.shape import Joiner, Path, is_ndarray

Encoded: TypeAlias = bytes | LongText | Attached
"""What a message is encoded as. ``bytes`` of each gives the payload."""

_MARKER = environment.current.token_hex(16)
"""Begins a stand-in. It never leaves the process, so no message contains it."""

_INDEX_DIGITS = 4
_BYTES_PER_VALUE = 64  # searching one value of the JSON for stand-ins takes as long as Base64 does for so many bytes
_BINARY = (bytes, bytearray, memoryview)


class _Writing(threading.local):
    """The message that this thread is writing."""

    attachments: list[Part] | None = None
    """None unless the message may have attachments."""
    has_large_bytes = False
    """Whether the check for a fit has met any. A second search would slow down small messages."""
    needs_review = False
    """Whether the writer has met a validator, a row or a time zone; see ``review``."""
    is_form = False
    """Whether the payload won't be decoded, and so is never reviewed; see ``PayloadRegistry.form_of``."""
    is_compact = False
    """Whether nobody will hash the payload; see ``tagged/model_lists.py``."""
    columns: list[Collection[Any]] | None = None
    """Collects the models that ``all_exact`` meets, and lets it accept any model of a union; see ``columns``."""
    undeclared = 0
    """Counts the instances that the shapes have written as subclasses, or under ``Any``."""


writing = _Writing()


def _stand_in(index: int) -> str:
    return f"{_MARKER}{index:0{_INDEX_DIGITS}}"


# -- writing -------------------------------------------------------------------------------------------------------


def write(encode: Callable[[Any], Encoded], message: Any) -> Encoded:
    """Return ``encode(message)``, with what its shapes ``attach`` as attachments."""
    attachments: list[Part] = []
    document = write_into(attachments, encode, message)
    if not attachments:
        return document
    first, *others = bytes(document).split(_MARKER.encode())
    indexes = [int(text[:_INDEX_DIGITS]) for text in others]
    if sorted(indexes) != list(range(len(attachments))):  # a union has discarded what one of its members wrote
        return write_into(None, encode, message)
    return Attached([first, *(text[_INDEX_DIGITS:] for text in others)], [[attachments[index]] for index in indexes])


def write_into[T](attachments: list[Part] | None, encode: Callable[[Any], T], message: Any) -> T:
    """Return ``encode(message)``, with stand-ins for what it adds to ``attachments``; with None, it has none."""
    outer = writing.attachments  # the code of a message that is being written may serialize another
    writing.attachments = attachments
    try:
        return encode(message)
    finally:
        writing.attachments = outer


def attach(value: Any) -> str | None:
    """Attach bytes or an array of at least ``MIN_BYTES``, and return its stand-in; None if it must be Base64."""
    attachments = writing.attachments
    if attachments is None or len(attachments) == MAX_ATTACHMENTS:
        return None
    # numpy makes the copy of an array, since it asks the kernel for huge pages.
    snapshot = value.flatten().view("u1") if is_ndarray(type(value)) else bytes(value)
    attachments.append(memoryview(snapshot).toreadonly())
    return _stand_in(len(attachments) - 1)


def write_dataclass(
    write_small: Callable[[Any], bytes | LongText], encoder: json.Encoder, message: Any
) -> bytes | LongText:
    """Write a dataclass that fits. msgspec has no hook for bytes, so it gets plain data with the stand-ins."""
    if not writing.has_large_bytes:
        return write_small(message)
    writing.has_large_bytes = False
    data = to_builtins(message, builtin_types=_BINARY, str_keys=True, enc_hook=encoder.enc_hook)
    return encoder.encode(_attach_in(data))


def _attach_in(data: Any) -> Any:
    if type(data) is dict:
        return {key: _attach_in(item) for key, item in data.items()}
    if type(data) in {list, tuple}:
        return list(map(_attach_in, data))
    return (isinstance(data, _BINARY) and len(data) >= MIN_BYTES and attach(data)) or data


# -- reading -------------------------------------------------------------------------------------------------------


def parse(payload: Attached, joiner_at: Callable[[Any, Path], Joiner | None]) -> Any:
    """Return the plain data with the attachments in their places; None if the whole JSON must be read instead.

    ``joiner_at`` gets the plain data and a path in it, and answers as ``Shape.joiner_at``.
    """
    if sum(text.count(b",") for text in payload.texts) * _BYTES_PER_VALUE > len(payload):
        return None
    attachments = {_stand_in(index): parts for index, parts in enumerate(payload.attachments)}
    document = b"".join(text + name.encode() for text, name in zip(payload.texts, [*attachments, ""], strict=True))
    try:
        data = json_text.decode(document)
        found = [
            (container, path[-1], joiner_at(data, path)) for container, path in _stand_in_paths(data, (), attachments)
        ]
    except ValueError, RecursionError:  # reading the whole JSON raises the right error
        return None
    targets = [(container, key, join) for container, key, join in found if join is not None]
    if len(targets) != len(attachments):
        return None
    for container, key, join in targets:
        container[key] = join(attachments[container[key]])
    return data


def _stand_in_paths(data: Any, path: Path, stand_ins: dict[str, Any]) -> Iterator[tuple[Any, Path]]:
    """Yield the list or dictionary that holds each stand-in, and the stand-in's path."""
    for key, item in data.items() if type(data) is dict else enumerate(data if type(data) is list else ()):
        if type(item) in {dict, list}:
            yield from _stand_in_paths(item, (*path, key), stand_ins)
        elif type(item) is str and item.startswith(_MARKER) and item in stand_ins:
            yield data, (*path, key)
