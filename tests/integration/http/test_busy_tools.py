"""Synchronous tools that occupy the shared threads stall no other user's request."""

import anyio.to_thread
from starlette.requests import Request

from tests.integration.http.servers import take_turn
from tests.support.clusters import within
from tests.support.executors import full_default_executor
from zmqagents.http import token_file
from zmqagents.http.guard import INLINE_BYTES


async def test_large_request_is_answered(serve):
    client = await serve()
    async with full_default_executor():
        assert (await within(take_turn(client, "m1", text="x" * 2 * INLINE_BYTES)))["state"] == "succeeded"


async def test_token_file_is_read_again_while_tools_hold_the_threads_of_anyio(tmp_path, monkeypatch):
    monkeypatch.setattr(token_file, "POLL_S", 0.0)
    token = "a-long-random-token-0123456789abcdef"
    (tmp_path / "tokens").write_text(f"ann {token}\n")
    authenticate = token_file.TokenFile(tmp_path / "tokens")
    request = Request({"type": "http", "headers": [(b"authorization", f"Bearer {token}".encode())]})
    limiter = anyio.to_thread.current_default_thread_limiter()  # Pydantic AI runs synchronous tools there
    limiter.total_tokens = 1

    await limiter.acquire_on_behalf_of("a tool")

    assert await within(authenticate(request)) == "ann"
