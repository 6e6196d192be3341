"""The server keeps serving when a release of Uvicorn renames its internals."""

import asyncio
import re
import socket
import sys
from pathlib import Path
from types import ModuleType

import httpx
import pytest
from starlette.responses import PlainTextResponse
from uvicorn.protocols.http import h11_impl, httptools_impl

from tests.support.clusters import within
from tests.support.timeouts import DEADLINE_S
from zmqagents.http import connection, server

pytestmark = pytest.mark.integration

FALLBACK = "falling back to the slower HTTP parser h11"


@pytest.mark.parametrize(
    ("name", "warnings"),
    [
        ("_get_upgrade", []),
        ("_unset_keepalive_if_required", [FALLBACK]),
        ("HttpToolsProtocol", [FALLBACK]),
        ("cycle", [FALLBACK, "the connections of stalled clients stay open"]),
    ],
)
async def test_request_is_served_after_a_rename(monkeypatch, caplog, name, warnings):
    rename(name, monkeypatch)
    monkeypatch.setattr(server.AppStatus, "should_exit", False)
    monkeypatch.setattr(server.uvicorn.Config, "configure_logging", lambda _: None)
    stop = asyncio.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(server.serve(PlainTextResponse("hi"), listener, stop, access_log=False))
        try:
            async with httpx.AsyncClient(trust_env=False, timeout=DEADLINE_S) as client:
                assert (await client.get(f"http://127.0.0.1:{listener.getsockname()[1]}")).text == "hi"
        finally:
            stop.set()
            await within(serving)
    assert [text.partition(":")[0] for text in caplog.messages] == warnings
    assert all(name in text for text in caplog.messages)


def rename(name, monkeypatch):
    for module in (h11_impl, httptools_impl):
        copy = ModuleType(module.__name__)
        exec(re.sub(rf"\b{name}\b", "renamed", Path(module.__file__).read_text(encoding="utf-8")), vars(copy))
        monkeypatch.setitem(sys.modules, module.__name__, copy)
    monkeypatch.delitem(sys.modules, connection.__name__)
    monkeypatch.setattr("zmqagents.http.connection", connection)  # restored after the next import has replaced it
