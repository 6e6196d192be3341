"""Proxies, browsers, and clients with habits of their own."""

import asyncio
import contextlib
import gzip
import logging
import os
import re
import socket
import zlib
from pathlib import Path

import httpx
import pytest
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Mount, Route

from tests.integration.http.a2a_clients import TaskTracker, connect, message
from tests.integration.http.servers import problem, stream, take_turn
from tests.integration.http.test_serve import TOKEN, server
from tests.support.clusters import eventually, within
from tests.support.commands import ended
from tests.support.requirements import require_tool
from tests.support.timeouts import DEADLINE_S
from zmqagents.http import server as uvicorn_server

GUIDE = Path(__file__).parents[3] / "docs/reference/http.md"
TURN = "/conversations/support/c/turns/m1"
JSON = {"content-type": "application/json", "a2a-version": "1.0"}
BODIES = [
    ("POST", "/agents/shop/k/calls/Order", b'{"article": "tea"}'),
    ("PUT", TURN, b'{"text": "Hello"}'),
    ("POST", "/ag-ui/support", b'{"threadId": "d", "runId": "r", "messages": []}'),
    ("POST", "/a2a/support/message:send", b'{"message": {"messageId": "m", "role": 1, "parts": [{"text": "Hi"}]}}'),
]


@contextlib.asynccontextmanager
async def nginx(folder, upstream):
    """Its URL. It has the guide's configuration, and inherits its socket."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        site = re.search(r"```nginx\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
        for old, new in {"443 ssl": address, "http://127.0.0.1:8000": upstream, "/var/log/nginx": str(folder)}.items():
            assert old in site
            site = site.replace(old, new)
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
        (folder / "nginx.conf").write_text(
            f"daemon off; pid {folder}/pid; events {{}} http {{ access_log off; {paths} {site} }}"
        )
        listener.setblocking(False)
        process = await asyncio.create_subprocess_exec(
            *(require_tool("nginx"), "-c", folder / "nginx.conf", "-e", folder / "errors"),
            pass_fds=[listener.fileno()],
            env={**os.environ, "NGINX": f"{listener.fileno()};"},
        )
    try:
        yield f"http://{address}"
    finally:
        assert process.returncode is None, (folder / "errors").read_text()
        process.terminate()
        await within(process.wait())


@pytest.mark.slow
async def test_clients_follow_the_path_prefix_behind_nginx(cluster, worker, tmp_path, gate):
    (tmp_path / "tokens").write_text(f"ann {TOKEN}\n")
    options = ("--root-path", "/bots/", "--token-file", str(tmp_path / "tokens"), "--verbose")
    async with (
        server(cluster, *options) as (process, direct),
        nginx(tmp_path, str(direct.base_url)) as url,
        httpx.AsyncClient(base_url=url, timeout=DEADLINE_S, trust_env=False) as client,
    ):
        accepted = await client.put(f"/bots{TURN}", json={"text": f"wait {gate}"}, headers=direct.headers)
        assert accepted.headers["location"] == f"/bots{TURN}"
        async with stream(client, f"/bots{TURN}/events?access_token={TOKEN}") as events:
            assert (await anext(events)).data == {"text": "Thinking"}, "the proxy must not buffer the stream"
            gate.touch()
            assert [event async for event in events][-1].data["state"] == "succeeded"
        client.headers = direct.headers
        client.base_url = f"{url}/bots"
        assert (await client.get("/openapi.json")).json()["servers"] == [{"url": "/bots"}]
        card = (await client.get("/.well-known/agent-card.json")).json()
        assert card["supportedInterfaces"][0]["url"] == f"{url}/bots/a2a/support"
        task = await within(TaskTracker().read((await connect(client)).send_message(message("Hello"))))
        assert task.text == "Turn 1"
        process.terminate()
        for log in (str(await ended(process)), (tmp_path / "bots.log").read_text()):
            assert (f"{TURN}/events" in log, TOKEN in log) == (True, False)


async def test_token_in_the_url_opens_only_streams_and_is_not_logged(client, caplog):
    caplog.set_level(logging.INFO, "uvicorn.access")
    await take_turn(client, "m1", text="Hello")
    client.headers.clear()
    for method, path, status in [
        ("GET", f"{TURN}/events?a=1&access_token=%61nn", 200),
        ("GET", f"{TURN}/events?access_token=bob", 404),
        ("GET", f"{TURN}/events", 401),
        ("GET", f"{TURN}?access_token=ann", 401),
        ("DELETE", "/conversations/support/events?access_token=ann", 401),
    ]:
        assert (await client.request(method, path)).status_code == status, path
    assert f"{TURN}/events?a=1 " in caplog.text
    assert "access_token" not in caplog.text


@pytest.mark.slow
async def test_browser_follows_a_turn_with_an_event_source(serve, tmp_path):
    reports = []
    script = f"""<script>
        const source = new EventSource("{TURN}/events?access_token=ann");
        source.addEventListener("done", event => fetch("/report", {{method: "POST", body: event.data}}));
    </script>"""

    async def report(request):
        reports.append(await request.json())
        return Response()

    page = [Route("/page", Response(script, media_type="text/html")), Route("/report", report, methods=["POST"])]
    client = await serve(wrap=lambda app: Starlette(routes=[*page, Mount("", app)]))
    await client.put(TURN, json={"text": "Hello"})
    browser = await asyncio.create_subprocess_exec(
        *(require_tool("chromium"), "--headless", "--no-sandbox", "--disable-gpu", "--disable-background-networking"),
        *("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server"),
        *(f"--user-data-dir={tmp_path}/profile", f"{client.base_url}/page"),
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        await eventually(lambda: reports)
    finally:
        os.killpg(browser.pid, 9)
        await browser.wait()
    assert reports[0]["response"]["text"] == "Turn 1"


async def test_body_may_have_a_byte_order_mark_or_gzip_and_a_path_a_trailing_slash(client):
    for method, path, body in BODIES:
        for suffix, content, encoding in [
            ("/", body, "identity"),
            ("", b"\xef\xbb\xbf" + body, "identity"),
            ("", gzip.compress(b"\xef\xbb\xbf" + body), "gzip"),
            ("", body, "UTF-8"),
        ]:
            headers = {**JSON, "content-encoding": encoding}
            response = await client.request(method, path + suffix, content=content, headers=headers)
            assert response.is_success, (path, content, response.text)
    assert problem(await client.delete("/conversations/support/c%2F")) == (404, "not-found")


async def test_other_encodings_and_oversized_gzip_are_refused(serve):
    client = await serve(max_body_bytes=10_000)
    for method, path, body in BODIES:
        for content, encoding, status in [
            (gzip.compress(body + b" " * 10_000), "gzip", 413),
            (gzip.compress(body)[:-4], "gzip", 400),
            (gzip.compress(b"[" * 100 + b"]" * 100), "gzip", 400),
            (zlib.compress(body), "deflate", 415),
        ]:
            response = await client.request(
                method, path, content=content, headers={**JSON, "content-encoding": encoding}
            )
            assert response.status_code == status, (path, response.text)


@pytest.mark.parametrize(
    "sent",
    [
        b"",
        b"GET / HTTP/1.1\r\nHo",
        b"POST /early HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n1",
        b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n",
    ],
)
async def test_stalled_connection_is_closed_while_a_slow_request_is_served(monkeypatch, sent):
    for name, value in {"IDLE_S": 0.2, "SEND_TIMEOUT_S": 0.2, "SWEEP_S": 0.01}.items():
        monkeypatch.setattr(uvicorn_server, name, value)
    monkeypatch.setattr(uvicorn_server.AppStatus, "should_exit", False)
    monkeypatch.setattr(uvicorn_server.uvicorn.Config, "configure_logging", lambda _: None)
    servers, stop, is_waiting, may_respond = [], asyncio.Event(), asyncio.Event(), asyncio.Event()
    create = uvicorn_server._StoppableServer
    monkeypatch.setattr(uvicorn_server, "_StoppableServer", lambda config: servers.append(create(config)) or servers[0])

    async def app(scope, receive, send):
        if scope["path"] == "/slow":
            is_waiting.set()
            await may_respond.wait()
        await PlainTextResponse("x" * (20_000_000 if scope["path"] == "/large" else 1))(scope, receive, send)

    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as stalled:
        serving = asyncio.create_task(uvicorn_server.serve(app, listener, stop, access_log=False))
        async with httpx.AsyncClient(trust_env=False, timeout=DEADLINE_S) as client:
            slow = asyncio.create_task(client.get(f"http://127.0.0.1:{listener.getsockname()[1]}/slow"))
            await within(is_waiting.wait())
            connections = servers[0].server_state.connections
            stalled.connect(listener.getsockname())
            stalled.sendall(sent)
            await eventually(lambda: len(connections) == 2)
            await eventually(lambda: len(connections) == 1)
            may_respond.set()
            assert (await slow).text == "x"
        stop.set()
        await within(serving)
