"""What the server spends on a job over HTTP. Counts, unlike times, don't depend on the machine."""

import asyncio
from unittest.mock import patch

import pytest

from tests.support.clusters import within
from zmqagents.http import guard
from zmqagents.runtime.calls.client import RpcClient

pytestmark = pytest.mark.integration

JOBS = 20


async def test_job_takes_two_peer_requests_and_no_task_besides_that_of_its_request(client):
    async def run_job(number):
        headers = {"idempotency-key": str(number)}
        response = await client.post("/agents/shop/k/calls/Order", json={"article": "tea"}, headers=headers)
        assert response.status_code == 200

    await run_job("first")
    loop = asyncio.get_running_loop()
    create_task = loop.create_task
    creators = []

    def create_counted_task(work, **options):
        creator = asyncio.current_task()
        creators.append(creator and creator.get_coro().__qualname__)
        return create_task(work, **options)

    with (
        patch.object(loop, "create_task", create_counted_task),
        patch.object(RpcClient, "_start", autospec=True, side_effect=RpcClient._start) as requests,
    ):
        for number in range(JOBS):
            await run_job(number)

    assert len(creators) >= JOBS
    assert "RequestResponseCycle.run_asgi" not in creators
    assert JOBS <= requests.call_count < 3 * JOBS


async def test_body_that_stalls_is_refused(client, monkeypatch):
    monkeypatch.setattr(guard, "BODY_TIMEOUT_S", 0.05)
    reader, writer = await asyncio.open_connection(client.base_url.host, client.base_url.port)
    head = b"POST /agents/shop/k/calls/Order HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer ann\r\n"
    writer.write(head + b"Content-Length: 9\r\n\r\n{")
    status = await within(reader.readline())
    writer.close()
    assert status.startswith(b"HTTP/1.1 408")
