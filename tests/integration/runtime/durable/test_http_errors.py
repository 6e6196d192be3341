"""What a replay has of the errors of real HTTP clients, and what the store must not have."""

from __future__ import annotations

import asyncio
import builtins
import gzip
import json
import socket
import sys
import threading
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import httpx
import openai
import pytest
import requests

from tests.support.timeouts import DEADLINE_S
from zmqagents.runtime.serialization import json_text
from zmqagents.runtime.serialization.failures import dump_failure, load_failure
from zmqagents.runtime.serialization.http_errors import MAX_BODY_BYTES

pytestmark = pytest.mark.integration
needs_aiohttp = pytest.mark.skipif(find_spec("aiohttp") is None, reason="aiohttp is not installed")

SECRET = "hunter2"
TOKEN = f"{SECRET}-0123456789"
CREDENTIALS = {"Proxy-Authorization": f"Basic {SECRET}", "Cookie": f"id={SECRET}", "X-Api-Key": TOKEN}
BODY = '{"error": "später"}'.encode()
CHUNKED = "Transfer-Encoding: chunked"


def response(body=BODY, *headers):
    headers = headers or [f"Content-Length: {len(body)}"]
    lines = ["HTTP/1.1 429 Slow Down", "Retry-After: 7", f"Set-Cookie: id={SECRET}", "Content-Type: application/json"]
    return "\r\n".join([*lines, "X-Shop: Müller", *headers, "", ""]).encode("latin-1") + body


class Server:
    """Sends one response, and leaves the connection open."""

    def __init__(self, stack):
        self._stack = stack
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._listener.settimeout(DEADLINE_S)
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.url = f"http://ann:{SECRET}@{self.address}/price?q={SECRET}"

    def error_of(self, client, sent=None):
        thread = threading.Thread(target=self._respond, args=[sent or response()])
        thread.start()
        try:
            client(self.url)
        except Exception as error:  # noqa: BLE001 - each client has its own
            if isinstance(error, HTTPError):
                self._stack.callback(error.close)
            return error
        finally:
            thread.join()

    def _respond(self, sent):
        self.connection = self._stack.enter_context(self._listener.accept()[0])
        self.connection.recv(1 << 16)
        self.connection.sendall(sent)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    with ExitStack() as stack:
        yield Server(stack)


def with_httpx(url):
    httpx.get(url, headers=CREDENTIALS).raise_for_status()


def with_requests(url, **options):
    requests.request("GET", url, headers=CREDENTIALS, data={"password": SECRET}, **options).raise_for_status()


def with_openai(url):
    address, _, query = url.partition("/price?q=")
    with openai.OpenAI(api_key=TOKEN, base_url=address, max_retries=0) as client:
        client.get("/price", cast_to=object, options={"params": {"q": query}})


def with_urllib(url):
    build_opener(ProxyHandler({})).open(Request(url.replace(f"ann:{SECRET}@", ""), headers=CREDENTIALS))


def with_aiohttp(url):
    async def get():
        async with pytest.importorskip("aiohttp").ClientSession() as session:
            await session.get(url, headers=CREDENTIALS, raise_for_status=True)

    asyncio.run(get())


def replayed(error):
    stored = json_text.encode(dump_failure(error))
    assert SECRET.encode() not in stored
    return load_failure(json_text.decode(stored))


def body_of(error):
    with error:
        return error.read()


@pytest.mark.parametrize("client", [with_httpx, with_requests, with_openai, partial(with_requests, stream=True)])
def test_response_keeps_its_status_headers_and_body(server, client):
    first = server.error_of(client)
    again = replayed(first)
    for error in (first, again):
        one = error.response
        assert (type(error), type(one)) == (type(first), type(first.response))
        assert (one.status_code, one.headers["RETRY-after"], one.headers["x-shop"]) == (429, "7", "Müller")
        assert (one.content, one.text, one.json()) == (BODY, BODY.decode(), json.loads(BODY))
    assert (again.request.method, str(again.request.url)) == ("GET", f"http://{server.address}/price?q=***")


@pytest.mark.parametrize("client", [with_httpx, with_requests])
def test_compressed_body_is_decoded_once_and_cut(server, client):
    body = gzip.compress(b"x" * 2 * MAX_BODY_BYTES)
    error = server.error_of(client, response(body, "Content-Encoding: gzip", f"Content-Length: {len(body)}"))
    assert replayed(error).response.content == b"x" * MAX_BODY_BYTES


@needs_aiohttp
def test_error_of_aiohttp_keeps_its_status_headers_and_text(server):
    first = server.error_of(with_aiohttp)
    again = replayed(first)
    assert (type(again), again.status, again.headers["retry-after"]) == (type(first), 429, "7")
    assert str(again) == str(first).replace(SECRET, "***")


@pytest.mark.parametrize("client", [with_httpx, with_requests, pytest.param(with_aiohttp, marks=needs_aiohttp)])
def test_connection_error_can_be_printed_without_secrets(server, client):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises((OSError, httpx.ConnectError)) as raised:
            client(server.url.replace(server.address, f"127.0.0.1:{closed.getsockname()[1]}"))
    assert str(replayed(raised.value)) == str(raised.value).replace(SECRET, "***")


@pytest.mark.parametrize("sent", [response(), response(b"%x\r\n%b\r\n0\r\n\r\n" % (len(BODY), BODY), CHUNKED)])
def test_body_of_urllib_can_be_read_in_both_attempts(server, sent):
    first = server.error_of(with_urllib, sent)
    for error in (replayed(first), replayed(first), first):  # an enclosing step stores it again
        assert (error.code, error.headers["retry-after"], body_of(error)) == (429, "7", BODY)


def test_body_that_the_step_has_begun_to_read_continues_in_both_attempts(server):
    first = server.error_of(with_urllib)
    first.read(3)
    assert body_of(replayed(first)) == body_of(first) == BODY[3:]


@pytest.mark.parametrize(
    ("header", "start", "rest"),
    [("Content-Length: 4", b"la", b"te"), (CHUNKED, b"2\r\nla\r\n", b"2\r\nte\r\n0\r\n\r\n"), ("A: b", b"la", b"te")],
)
def test_body_that_has_not_arrived_is_left_to_the_first_attempt(server, header, start, rest):
    first = server.error_of(with_urllib, response(start, header))
    again = replayed(first)
    server.connection.sendall(rest)
    server.connection.close()
    assert body_of(first) == b"late"
    with pytest.raises(OSError, match="read it inside the step"):
        body_of(again)


def test_closed_stream_of_httpx_is_unread_in_both_attempts(server):
    def stream(url):
        with httpx.stream("GET", url) as streamed:
            streamed.raise_for_status()

    first = server.error_of(stream)
    for error in (replayed(first), first):
        with pytest.raises(httpx.ResponseNotRead):
            error.response.json()


def test_cause_keeps_its_response_and_its_secrets_are_masked_in_the_wrapper(server):
    cause = server.error_of(with_httpx)
    wrapper = ValueError(f"no price: {cause}")
    wrapper.__cause__, wrapper.headers = cause, dict(cause.response.headers)
    assert replayed(wrapper).__cause__.response.content == BODY


@pytest.mark.parametrize("client", [with_httpx, with_urllib, pytest.param(with_aiohttp, marks=needs_aiohttp)])
def test_member_of_a_group_keeps_its_class_and_headers(server, client):
    first, wrapper = server.error_of(client), ValueError()
    wrapper.__cause__ = first
    group = replayed(builtins.ExceptionGroup("outer", [builtins.ExceptionGroup("inner", [first]), wrapper]))
    assert "outer" in repr(group)
    for error in (group.exceptions[0].exceptions[0], group.exceptions[1].__cause__):
        assert (type(error), vars(error).get("response", error).headers["retry-after"]) == (type(first), "7")
        if isinstance(error, HTTPError):
            assert body_of(error) == BODY


def test_key_that_the_server_quotes_is_masked(server):
    error = server.error_of(with_httpx, response(json.dumps({"error": f"bad key {TOKEN}"}).encode()))
    assert replayed(error).response.json() == {"error": "bad key ***"}


def test_library_that_is_not_loaded_leaves_the_plain_fields(server, monkeypatch):
    stored = dump_failure(server.error_of(with_httpx))
    monkeypatch.delitem(sys.modules, "httpx")
    assert load_failure(stored).response.status_code == 429
    assert "httpx" not in sys.modules
