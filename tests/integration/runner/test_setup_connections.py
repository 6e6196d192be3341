"""A worker whose ``setup`` holds an MCP client open."""

import pytest

from tests.support.mcp_shop import mcp_shop

pytestmark = [pytest.mark.integration, pytest.mark.slow]

APP = """
import asyncio, os
from mcp import ClientSession
from mcp.client.streamable_http import streamable_http_client

async def setup(runtime):
    async with streamable_http_client(os.environ["MCP_URL"]) as (read, write, _), ClientSession(read, write) as session:
        async def use():
            while await session.send_ping():
                await asyncio.sleep(0.2)

        await session.initialize()
        task = asyncio.create_task(use())
        yield
"""


async def test_worker_that_an_mcp_outage_ends_logs_the_cause_and_the_recipe(run):
    async with mcp_shop() as shop:
        runner = run(app=APP, MCP_URL=shop.url)
        await runner.ready()
        shop.outage = "503"

        await runner.logs("connect in each turn instead, in an options= that yields")
        await runner.logs("HTTPStatusError: Server error '503")
