"""JSON in requests and responses."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec
from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response

from zmqagents._text import abridged
from zmqagents.http.problems import ProblemError
from zmqagents.runtime.serialization import content_types
from zmqagents.runtime.serialization.tagged.compiler import simplified

T = TypeVar("T")

MAX_DEPTH = 64  # validators and serializers recurse, with several frames per level
MAX_DETAIL_CHARS = 500  # a reason may quote the input

_NAMED_FIELD = re.compile(r"Object (?:contains unknown|missing required) field `(.*)`")
_BRACES_TO_BRACKETS = bytes.maketrans(b"{}", b"[]")
_NOT_BRACKETS = bytes(set(range(256)) - set(b"[]{}"))


def is_too_deep(body: bytes) -> bool:
    """Whether arrays and objects are nested beyond MAX_DEPTH. It needs no parser, which might overflow the stack."""
    if body.count(b"[") + body.count(b"{") <= MAX_DEPTH:
        return False
    outside_strings = b"".join(body.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"')[::2])
    brackets = outside_strings.translate(_BRACES_TO_BRACKETS, _NOT_BRACKETS)
    for _ in range(MAX_DEPTH):
        brackets = brackets.replace(b"[]", b"")  # the innermost level
    return b"[]" in brackets or brackets.count(b"[") > MAX_DEPTH


async def read_json(request: Request) -> Any:
    """The body as plain data. Raises ProblemError."""
    if not await request.body():
        raise ProblemError("invalid-json", "the body is empty: send JSON, such as {} for a message without fields")
    try:
        return msgspec.json.decode(await request.body())
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ProblemError("invalid-json", f"the body is not valid JSON: {error}") from None


async def read_struct(request: Request, cls: type[T]) -> T:
    """The body as an instance of ``cls``. Raises ProblemError, which names the invalid field."""
    try:
        return msgspec.convert(await read_json(request), cls)
    except msgspec.ValidationError as error:
        reason, _, path = str(error).partition(" - at `$")
        named = _NAMED_FIELD.fullmatch(reason)
        raise invalid_field(f"{path.rstrip('`')}.{named[1] if named else ''}".strip("."), reason) from None


def invalid_field(field: str, reason: str) -> ProblemError:
    """``field`` is a path such as ``items[0].count``; empty for the whole body."""
    field = abridged(field, MAX_DETAIL_CHARS)
    detail = abridged(reason, MAX_DETAIL_CHARS)
    if not field:
        return ProblemError("invalid-request", detail)
    return ProblemError("invalid-request", f"{field}: {detail}", field=field)


def plain_payload(content_type: str, payload: bytes) -> tuple[str, bytes]:
    """Without the type table that Python processes exchange."""
    content_type, payload = simplified(content_type, payload)
    if content_type == content_types.TAGGED_JSON:  # it has a lone surrogate, which few JSON parsers accept
        text = json.dumps(json.loads(payload)["value"], ensure_ascii=False)
        return content_types.JSON, text.encode(errors="replace")
    return content_type, payload


def encode_json(content: Any) -> bytes:
    """``content`` may hold structs and dataclasses; bytes become Base64."""
    content = _with_all_fields(content)
    try:
        return msgspec.json.encode(content)
    except UnicodeEncodeError:  # a lone surrogate, which only the standard library escapes
        return json.dumps(msgspec.to_builtins(content)).encode()


def _with_all_fields(value: Any) -> Any:
    """Msgspec skips some of a dataclass's fields that have their default, and clients would have to expect that."""
    if isinstance(value, Struct):
        pairs = zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True)
        return {name: _with_all_fields(item) for name, item in pairs if item is not msgspec.UNSET}
    if isinstance(value, (list, tuple)):
        return list(map(_with_all_fields, value))
    if dataclasses.is_dataclass(value):
        return {field.name: _with_all_fields(getattr(value, field.name)) for field in dataclasses.fields(value)}
    return value


def json_response(content: Any, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    """See ``encode_json``."""
    return Response(encode_json(content), status, headers, "application/json")
