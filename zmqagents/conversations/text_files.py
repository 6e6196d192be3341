"""Gets text files that are not UTF-8, such as a CSV from Excel, to a model.

A file is decoded by its byte order mark, else as UTF-8, else by the ``charset`` of its media type. The result goes into
the request to the model. The turn's tools and nodes get the original bytes, and the history keeps them.

*Rejected:* guessing an encoding. Windows' code pages all accept the same bytes, and would garble names and amounts.
"""

from __future__ import annotations

import base64
import codecs
import json
import re
from contextlib import suppress

from zmqagents._text import abridged
from zmqagents.conversations.messages import File
from zmqagents.conversations.prompts import file_label

MAX_LABEL_CHARS = 200  # in an error; a file's name and media type come from the client
_ADVICE = "zmqagents_advice"  # the attribute of an exception, which travels and is stored with it
_TEXT = re.compile(r"text/|application/(.*[+-])?(json|xml|yaml|toml)\b", re.IGNORECASE)
_CHARSET = re.compile(r';\s*charset="?([\w-]{1,40})', re.IGNORECASE | re.ASCII)
_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)  # the mark of UTF-32LE begins like the first
_NO_CHARSETS = ("idna", "punycode", "raw-unicode-escape", "unicode-escape", "utf-7")  # slow, or yield lone surrogates


def is_text(media_type: str, name: str | None) -> bool:
    """Return whether a file is declared as text. On Windows, a browser may give a CSV the media type of Excel."""
    return bool(_TEXT.match(media_type)) or (name or "").lower().endswith(".csv")


def file_text(content: bytes, media_type: str) -> str | None:
    """Return a file's text without its byte order mark, or None if its encoding is unknown."""
    declared = _CHARSET.findall(media_type)[:1]
    if content.startswith(_MARKS):
        encodings = [json.detect_encoding(content)]
    elif b"\0" in content:  # UTF-16 without a mark can pass for UTF-8
        encodings = [*declared, "utf-8-sig"]
    else:  # a file that is valid UTF-8 is more trustworthy than its label
        encodings = ["utf-8-sig", *declared]
    for encoding in encodings:
        with suppress(ValueError, LookupError):
            if codecs.lookup(encoding).name not in _NO_CHARSETS:
                return content.decode(encoding)
    return None


def substitutes(content: bytes | str, media_type: str, name: str | None) -> list[File | str] | None:
    """Return what a model's client gets instead of a file, or None if that needs no change.

    A file of an unknown encoding stays, since some providers read it, and is followed by a note for the model.

    Args:
        content: The file's bytes, or their Base64.
        media_type: It may have a ``charset``.
        name: The file's name, if it has one.
    """
    if not is_text(media_type, name):
        return None
    try:
        content = base64.b64decode(content) if isinstance(content, str) else content
    except ValueError:  # the application has built this part, and the provider will refuse it
        return None
    text = file_text(content, media_type)
    if text is None:
        note = f"[{file_label(name, media_type)} is not UTF-8. If you can't read it, ask the user to save it as UTF-8.]"
        return [File(media_type, content, name=name), note]
    if content.removeprefix(codecs.BOM_UTF8) == (encoded := text.encode()):
        return None
    return [File(media_type.partition(";")[0].strip(), encoded, name=name)]


def why_unreadable(media_type: str, name: str | None) -> str:
    """Return what tells a user that the agent can't read this file, and what to do."""
    label = abridged(f"{name} ({media_type})" if name else f"of the type {media_type}", MAX_LABEL_CHARS)
    why = "save it as UTF-8, and attach it again" if is_text(media_type, name) else "the agent doesn't take this type"
    return f"the file {label} can't be read: {why}"


def with_advice[E: Exception](error: E, advice: str) -> E:
    """Give an exception a text about the user's own input, which an HTTP server shows. Its class stays as it is."""
    setattr(error, _ADVICE, advice)
    return error


def advice_of(error: BaseException) -> str | None:
    """Return the text of ``with_advice``, if any."""
    advice = vars(error).get(_ADVICE)
    return advice if isinstance(advice, str) else None
