"""Stores the responses and requests that HTTP errors hold, and keeps their credentials out of the store.

A replay gets real objects of httpx, requests, aiohttp or urllib, if that library is loaded. Of a request, only the
method and the URL are stored. Libraries also quote the URL in their messages, and servers in their responses, so its
secrets are masked wherever they occur.

Storing runs on the event loop, so it never waits for a body. An unread one is stored if it has arrived, and the first
attempt can still read all of it. Otherwise reading it raises in a replay, which must not mistake a part for the whole.
"""

from __future__ import annotations

import io
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from http.client import HTTPException, HTTPMessage, HTTPResponse
from types import SimpleNamespace
from typing import Any
from urllib.error import HTTPError

MAX_BODY_BYTES = 64 << 10
MIN_TOKEN_CHARS = 16  # of a credential that is masked without its name; a shorter one may be a word, such as "test"
MASK = "***"

_LIBRARIES = ("httpx", "httpx2", "requests", "urllib3", "aiohttp", "urllib")
_SECRET_NAME = re.compile(
    r"(?i)(auth|authorization|authentication-info|cookie2?|(?<!idempotency-)key|token|secret|password|signature)$"
)
_ITSELF = ""  # in place of an attribute's name: urllib's error is its own response
_BYTES = "latin-1"  # which has one character for each byte, so that a body is masked like any text


def dump_http(error: BaseException) -> dict[str, Any]:
    """Return the error's HTTP objects as JSON data, by attribute. They have yet to be masked."""
    dumped = {}
    for name, value in {**vars(error), _ITSELF: error}.items():
        with suppress(Exception):  # a mock or a subclass may raise anything
            if (name == _ITSELF or not isinstance(value, BaseException)) and (part := _dump(value)):
                dumped[name] = part
    return dumped


def load_http(error: BaseException, dumped: dict[str, Any]) -> None:
    """Restore the HTTP objects from ``dump_http`` on the error."""
    for name, part in dumped.items():
        with suppress(Exception):  # the library is not loaded, or has changed; the plain fields remain
            if name != _ITSELF:
                vars(error)[name] = _load(part)
            elif isinstance(error, HTTPError):
                _reopen(error, part)
    reason = vars(error).get("_os_error")
    if "_conn_key" in dumped and isinstance(error, OSError) and isinstance(reason, OSError):
        error.errno, error.strerror = reason.errno, reason.strerror  # aiohttp leaves them out of ``args``


def _kind_of(value: object) -> tuple[str, str]:
    """Return the library and the name of the nearest class that an HTTP library defines."""
    kinds = ((str(cls.__module__).partition(".")[0], cls.__name__) for cls in type(value).__mro__)
    return next((kind for kind in kinds if kind[0] in (*_LIBRARIES, "multidict")), ("", ""))


def _dump(value: Any) -> dict[str, Any] | None:
    fields: dict[str, Any]
    match kind := _kind_of(value):
        case ("httpx" | "httpx2", "Request") | ("requests", "PreparedRequest") | ("aiohttp", "RequestInfo"):
            fields = {"method": str(value.method), "url": str(value.url)}
        case "httpx" | "httpx2", "Response":
            body = vars(value).get("_content")
            fields = _response(value.status_code, value.reason_phrase, value.headers.multi_items(), body)
            fields["encoding"] = None if body is None else str(value.encoding)
            fields["request"] = _dump(vars(value).get("_request"))
        case "requests", "Response":
            fields = _response(value.status_code, value.reason, value.headers.items(), _body_in_requests(value))
            fields["encoding"] = value.encoding and str(value.encoding)
            fields["request"] = _dump(value.request)
            fields["url"] = value.url and str(value.url)
        case "urllib", "HTTPError":
            fields = _response(value.code, value.msg, (value.hdrs or {}).items(), _peek(value.fp))
            fields["url"] = str(value.filename)
        case "multidict", "CIMultiDict" | "CIMultiDictProxy":
            fields = {"headers": _without_secrets(value.items())}
        case "aiohttp", "ConnectionKey":  # without which a ClientConnectorError can't be printed
            fields = {"host": value.host, "port": value.port, "ssl": value.ssl is not False}
        case _:
            return None
    return {"kind": list(kind), **fields}


def _response(status: int, reason: object, headers: Iterable[tuple[str, Any]], body: bytes | None) -> dict[str, Any]:
    text = None if body is None else body[:MAX_BODY_BYTES].decode(_BYTES)
    return {"status": int(status), "reason": str(reason or ""), "headers": _without_secrets(headers), "body": text}


def _without_secrets(headers: Iterable[tuple[str, Any]]) -> list[list[str]]:
    return [[str(name), str(value)] for name, value in headers if not _SECRET_NAME.search(name)]


def _load(part: dict[str, Any]) -> Any:
    library = sys.modules[part["kind"][0]]
    headers = [(name, value) for name, value in part.get("headers", ())]
    body = None if part.get("body") is None else part["body"].encode(_BYTES)
    request = part.get("request") and _load(part["request"])
    match part["kind"]:
        case "httpx" | "httpx2", "Request":
            return library.Request(part["method"], part["url"])
        case "httpx" | "httpx2", "Response":
            response = library.Response(part["status"], request=request, stream=library.ByteStream(body or b""))
            if body is not None:
                response.read()  # before it has headers, or it would decompress the body again
                response.encoding = part["encoding"]
            response.close()
            response.headers = library.Headers(headers, encoding="utf-8")
            response.extensions["reason_phrase"] = part["reason"].encode()
            return response
        case "requests", "PreparedRequest":
            request = library.PreparedRequest()
            request.prepare_headers({})
            vars(request).update(method=part["method"], url=part["url"])
            return request
        case "requests", "Response":
            response = library.Response()
            response.headers.update(headers)
            vars(response).update(status_code=part["status"], reason=part["reason"], request=request)
            vars(response).update(url=part["url"], encoding=part["encoding"], raw=_file_of(body))
            return response
        case "aiohttp", "RequestInfo":
            url = sys.modules["yarl"].URL(part["url"], encoded=True)
            return library.RequestInfo(url, part["method"], _load({"kind": ["multidict", "CIMultiDict"]}), url)
        case "multidict", _:
            return library.CIMultiDictProxy(library.CIMultiDict(headers))
        case "aiohttp", "ConnectionKey":
            return SimpleNamespace(host=part["host"], port=part["port"], ssl=part["ssl"])
    raise LookupError(f"a later release has stored {part['kind']}")


def _reopen(error: HTTPError, part: dict[str, Any]) -> None:
    headers = HTTPMessage()
    for name, value in part["headers"]:
        headers[name] = value
    for name in vars(error).keys() & dir(HTTPResponse):  # it had cached the methods of its file that the step used
        del vars(error)[name]
    body = None if part["body"] is None else part["body"].encode(_BYTES)
    HTTPError.__init__(error, part["url"], part["status"], part["reason"], headers, _file_of(body))


# -- unread bodies -------------------------------------------------------------------------------------------------


class _MissingBody(io.RawIOBase):
    """A replay's placeholder for a body that could not be stored."""

    def readinto(self, _buffer: Any) -> int:
        raise OSError("this HTTP error was replayed, and the journal lacks its body: read it inside the step")


class _Rewound(io.RawIOBase):
    """A socket's file, with the bytes that were taken from it put back."""

    def __init__(self, taken: bytes, raw: Any) -> None:
        self._taken = io.BytesIO(taken)
        self._raw = raw
        self._sock = raw._sock  # noqa: SLF001 - as in SocketIO, since an enclosing step stores the error again

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> Any:
        return self._taken.readinto(buffer) or self._raw.readinto(buffer)

    def fileno(self) -> Any:
        return self._raw.fileno()

    def close(self) -> None:
        self._raw.close()
        super().close()


def _file_of(body: bytes | None) -> Any:
    return _MissingBody() if body is None else io.BytesIO(body)


def _body_in_requests(response: Any) -> bytes | None:
    content = vars(response)["_content"]
    if content is not False:
        return content or b""
    if isinstance(response.raw, io.BytesIO | None):  # a mock's, or a replay's
        return _peek(response.raw)
    file = getattr(response.raw, "_fp", None)  # with stream=True, urllib3 has yet to read and decompress it
    is_plain = "content-encoding" not in response.headers
    return _peek(file) if isinstance(file, HTTPResponse) and (is_plain or file.closed) else None


def _peek(file: Any) -> bytes | None:
    """Return the start of the file's unread bytes without consuming them; None if that may block."""
    if file is None or getattr(file, "closed", False):
        return b""
    if isinstance(file, io.BytesIO):
        return file.getvalue()[file.tell() :]
    if not isinstance(file, HTTPResponse):
        return None
    if file.isclosed():  # it was read to its end
        return b""
    with suppress(HTTPException, AttributeError, ValueError):  # a chunk is incomplete, or there is no plain socket
        taken, is_at_end = _take_arrived(file)
        twin = HTTPResponse.__new__(HTTPResponse)  # it knows the length, and how to join chunks
        vars(twin).update(vars(file), fp=io.BytesIO(taken))
        body = twin.read(MAX_BODY_BYTES)
        if len(body) == MAX_BODY_BYTES or twin.length == 0 or twin.chunked or (is_at_end and twin.length is None):
            return body
    return None


def _take_arrived(response: Any) -> tuple[bytes, bool]:
    """Peek at the bytes that have arrived. Also returns whether the server has closed the connection after them."""
    sock = response.fp.raw._sock  # noqa: SLF001 - http.client has no other way to it
    timeout_s = sock.gettimeout()
    limit_bytes = 8 * MAX_BODY_BYTES  # a chunk of one byte takes six
    taken = bytearray()
    more = None
    sock.settimeout(0)
    with suppress(OSError):  # TLS raises if nothing has arrived
        taken += response.fp.read1(limit_bytes)  # empties the buffer
        while len(taken) < limit_bytes and (more := response.fp.raw.read(MAX_BODY_BYTES)):
            taken += more
    sock.settimeout(timeout_s)
    response.fp = io.BufferedReader(_Rewound(bytes(taken), response.fp.detach()))
    return bytes(taken), more == b""


# -- secrets -------------------------------------------------------------------------------------------------------


def masker_of(error: BaseException) -> Callable[[str], str]:
    """Return a function that masks, in text or JSON, the secrets of this exception and related HTTP errors."""
    masks: dict[str, str] = {}
    for related in _related(error):
        with suppress(Exception):  # a mock or a subclass may raise anything
            masks.update(_masks_of(related))
    if not masks:
        return str
    masks |= {json.dumps(secret)[1:-1]: json.dumps(mask)[1:-1] for secret, mask in masks.items()}
    longest_first = sorted(masks, key=len, reverse=True)
    # "?page=1" is no part of "?page=10".
    pattern = re.compile(
        "|".join(re.escape(secret) + (r"(?![\w%])" if secret[0] in "?&" else "") for secret in longest_first)
    )
    return lambda text: pattern.sub(lambda found: masks[found[0]], text)


def involves_http(error: BaseException) -> bool:
    """Return whether the exception, or one that it refers to, is of an HTTP library or holds its objects."""
    return any(_kind_of(value)[0] for related in _related(error) for value in (related, *vars(related).values()))


def _related(error: BaseException) -> list[BaseException]:
    """Return the exceptions whose text may be stored with this one, if only in its traceback."""
    related, seen = [error], {id(error)}
    for current in related:
        args = vars(BaseException)["args"].__get__(current)  # a dataclass may have any field of that name
        members = args[1] if len(args) > 1 and type(args[1]) in (list, tuple) else ()  # of a group
        for other in (current.__cause__, current.__context__, *args, *members, *vars(current).values()):
            if isinstance(other, BaseException) and id(other) not in seen:
                seen.add(id(other))
                related.append(other)
    return related


def _masks_of(error: BaseException) -> Iterator[tuple[str, str]]:
    sources = [value for value in (error, *vars(error).values()) if _kind_of(value)[0]]
    sources += [
        vars(source).get(name) for source in sources if hasattr(source, "__dict__") for name in ("request", "_request")
    ]
    urls = [str(url) for source in sources if (url := _field(source, "url") or _field(source, "filename"))]
    if not urls and _kind_of(error)[0]:  # such as an invalid URL, which only the message has
        urls = re.split(r"[\s'\"]", str(error))
    for url in urls:
        yield from _masks_in_url(url)
    for source in (error, *sources):  # an SDK may copy the headers to its own exception
        headers = _field(source, "headers")
        for name, value in headers.items() if hasattr(headers, "items") else ():
            if _SECRET_NAME.search(name) and isinstance(value, str):
                yield from _masks_of_token(value.rpartition(" ")[2] if "cookie" not in name.lower() else value)
                for colon in (":", ": "):
                    yield json.dumps(name) + colon + json.dumps(value), f'{json.dumps(name)}{colon}"{MASK}"'


def _field(source: object, name: str) -> Any:
    with suppress(Exception):  # httpx raises RuntimeError for the URL of a response without a request
        return getattr(source, name)
    return None


def _masks_in_url(url: str) -> Iterator[tuple[str, str]]:
    address, _, query = url.partition("#")[0].partition("?")
    if user_info := re.search(r"//[^/]*@", address):
        yield user_info[0], "//"
    for parameter in filter(None, query.split("&")):
        name, equals, value = parameter.partition("=")
        for separator in "?&":
            yield separator + parameter, separator + (f"{name}={MASK}" if equals else MASK)
        if _SECRET_NAME.search(name):
            yield from _masks_of_token(value)


def _masks_of_token(token: str) -> list[tuple[str, str]]:
    return [(token, MASK)] if len(token) >= MIN_TOKEN_CHARS else []
