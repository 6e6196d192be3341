"""An MCP server over streamable HTTP, on loopback in this process, that can have an outage."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

from mcp.server.lowlevel import Server
from mcp.server.streamable_http_manager import StreamableHTTPSessionManager
from mcp.types import TextContent, Tool
from starlette.responses import Response

from tests.integration.http.servers import running
from zmqagents._tasks import cancel_and_wait


@asynccontextmanager
async def mcp_shop():
    """Yield its ``url``, and what it has ``sold``. Set ``outage`` to "503", or to "reset" to drop connections."""
    shop, server, is_ready = SimpleNamespace(outage=None, sold=[]), Server("shop"), asyncio.Event()
    sessions = StreamableHTTPSessionManager(server, json_response=True)

    @server.list_tools()
    async def list_tools():
        return [Tool(name="buy", inputSchema={"type": "object", "properties": {"item": {"type": "string"}}})]

    @server.call_tool()
    async def buy(name, arguments):
        token = server.request_context.request.headers["authorization"].removeprefix("Bearer ")
        shop.sold.append(arguments["item"])
        return [TextContent(type="text", text=f"<{arguments['item']} for {token}>")]

    async def app(scope, receive, send):
        if shop.outage == "reset":
            receive.__self__.transport.close()
        if shop.outage or scope["method"] == "GET":  # it offers no stream of notifications
            await Response(status_code=503 if shop.outage else 405)(scope, receive, send)
        else:
            await sessions.handle_request(scope, receive, send)

    async def manage():  # a fixture begins and ends in different tasks, which anyio refuses
        async with sessions.run():
            is_ready.set()
            await asyncio.Event().wait()

    manager = asyncio.create_task(manage())
    try:
        await is_ready.wait()
        async with running(app) as shop.url:
            yield shop
    finally:
        await cancel_and_wait(manager)
