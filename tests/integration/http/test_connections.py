"""HTTP/1.1 as the server parses and writes it."""

import asyncio
import contextlib
import re

import pytest
from starlette.requests import Request
from starlette.responses import Response

from tests.integration.http.servers import running
from tests.support.clusters import within
from zmqagents.http.connection import MAX_HEAD_BYTES, MAX_PIPELINED

pytestmark = pytest.mark.integration

POST = b"POST / HTTP/1.1\r\nHost: a\r\n"
LAST = POST + b"Connection: close\r\nContent-Length: 4\r\n\r\nlast"
CHUNKED = POST + b"Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n"


async def echo(scope, receive, send):
    if scope["path"] == "/stream":
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await receive()
        await receive()
        return
    with contextlib.suppress(Exception):  # the connection has ended
        body = await Request(scope, receive).body()
        await Response(b"<%b%b>" % (body, dict(scope["headers"]).get(b"x-user", b"")))(scope, receive, send)


@pytest.fixture
async def connection():
    async with running(echo) as url:
        reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        yield reader, writer
        writer.close()


async def bodies(connection, sent):
    reader, writer = connection
    writer.write(sent)
    return re.findall(rb"<(.*?)>", await within(reader.read()))


async def test_request_that_offers_an_upgrade_is_served_with_its_body(connection):
    offer = POST + b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nContent-Length: 2\r\n\r\nhi"
    assert await bodies(connection, offer + offer + LAST) == [b"hi", b"hi", b"last"]


async def test_trailer_is_not_taken_for_a_header(connection):
    assert await bodies(connection, CHUNKED + b"X-User: ann\r\n\r\n" + LAST) == [b"hi", b"last"]


async def test_long_pipeline_is_served_in_order_up_to_its_limit(connection):
    sent = b"".join(POST + b"Content-Length: 3\r\n\r\n%03d" % number for number in range(2 * MAX_PIPELINED))
    assert await bodies(connection, sent) == [b"%03d" % number for number in range(MAX_PIPELINED + 1)]


async def test_large_head_and_body_are_served(connection):
    body = b"b" * 10 * MAX_HEAD_BYTES
    head = POST + b"Cookie: %b\r\nContent-Length: %d\r\n\r\n" % (b"c" * (MAX_HEAD_BYTES - 200), len(body))
    assert await bodies(connection, head + body + LAST) == [body, b"last"]


@pytest.mark.parametrize("start", [b"GET /", POST + b"Cookie: ", CHUNKED + b"Cookie: "])
async def test_head_or_trailer_without_end_closes_the_connection(connection, start):
    reader, writer = connection
    writer.write(start + b"a" * 10 * MAX_HEAD_BYTES)
    with contextlib.suppress(ConnectionError):  # closing with unread data resets it
        assert (await within(reader.read())).startswith(b"HTTP/1.1 400")


@pytest.mark.parametrize(
    "sent",
    [
        b"nonsense\r\n\r\n",
        b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
        POST + b"Host: b\r\n\r\n",
        POST + b"Connection: upgrade\r\nUpgrade : h2c\r\n\r\n",
    ],
)
async def test_invalid_request_is_refused(connection, sent):
    reader, writer = connection
    writer.write(sent)
    assert (await within(reader.read())).startswith(b"HTTP/1.1 400")


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GET /stream HTTP/1.1\r\nHost: a\r\n\r\n", b"200"),
        (b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n", b"200"),
        (b"HEAD / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n", b"200"),
        (POST + b"Expect: 100-continue\r\nContent-Length: 2\r\n\r\n", b"100"),
    ],
)
async def test_head_of_a_response_is_sent_without_waiting_for_a_body(connection, sent, status):
    reader, writer = connection
    writer.write(sent)
    assert (await within(reader.readline())).split()[1] == status
