"""Synchronous tools or photos that occupy the shared threads stall no other user's request."""

import asyncio
import threading

import anyio.to_thread
import pytest
from starlette.requests import Request

from tests.integration.http.servers import take_turn
from tests.support.clusters import within
from tests.support.executors import full_default_executor
from zmqagents._platform.threads import POOL_THREADS, in_own_pool
from zmqagents.http import token_file
from zmqagents.http.guard import INLINE_BYTES


async def test_large_request_is_answered(serve):
    client = await serve()
    async with full_default_executor():
        assert (await within(take_turn(client, "m1", text="x" * 2 * INLINE_BYTES)))["state"] == "succeeded"


@pytest.fixture
def authenticate(tmp_path, monkeypatch):
    """Returns the user of a request, for which the token file must be read again."""
    monkeypatch.setattr(token_file, "POLL_S", 0.0)
    token = "a-long-random-token-0123456789abcdef"
    (tmp_path / "tokens").write_text(f"ann {token}\n")
    tokens = token_file.TokenFile(tmp_path / "tokens")
    request = Request({"type": "http", "headers": [(b"authorization", f"Bearer {token}".encode())]})
    return lambda: tokens(request)


async def test_token_file_is_read_again_while_tools_hold_the_threads_of_anyio(authenticate):
    limiter = anyio.to_thread.current_default_thread_limiter()  # Pydantic AI runs synchronous tools there
    limiter.total_tokens = 1

    await limiter.acquire_on_behalf_of("a tool")

    assert await within(authenticate()) == "ann"


async def test_token_file_is_read_again_while_photos_fill_the_packages_pool(authenticate):
    release = threading.Event()
    photos = asyncio.gather(*(in_own_pool(release.wait) for _ in range(POOL_THREADS)))
    await asyncio.sleep(0)  # each has been submitted
    try:
        assert await within(authenticate()) == "ann"
    finally:
        release.set()
        await photos


async def test_requests_share_a_slow_read_of_the_token_file_even_if_its_first_leaves(authenticate, monkeypatch):
    release, reads = threading.Event(), []
    monkeypatch.setattr(token_file.TokenFile, "_reload", lambda _: reads.append(release.wait()))
    first, *others = (asyncio.create_task(authenticate()) for _ in range(20))
    await asyncio.sleep(0)  # each waits for the read
    first.cancel()
    await asyncio.wait([first])

    release.set()

    assert await within(asyncio.gather(*others)) == 19 * ["ann"]
    assert len(reads) == 1
