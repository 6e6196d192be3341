"""Serves a tool catalog with whichever major version of the MCP SDK is installed.

``autogen_ext.tools.mcp`` imports only with SDK 1, while other frameworks require SDK 2. The two register handlers
differently, and agree on the protocol's JSON. Types are checked against SDK 1.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from importlib import import_module
from importlib.metadata import version
from typing import Any, cast

import mcp
from mcp import types
from mcp.server import NotificationOptions, Server
from mcp.server.stdio import stdio_server

from zmqagents._platform.threads import in_daemon_thread
from zmqagents._tasks import cancel_and_wait, create_task
from zmqagents._version import __version__
from zmqagents.cli.mcp.catalog import ToolCatalog, UnknownToolError
from zmqagents.cli.session import CommandError
from zmqagents.config import DEFAULT_MESSAGE_BYTES

MAX_LINE_BYTES = DEFAULT_MESSAGE_BYTES + (1 << 20)  # the largest message, within a request


class ToolServer:
    """The connection to one client."""

    def __init__(self, catalog: ToolCatalog) -> None:
        self._catalog = catalog
        self._send_list_changed: Callable[[], Awaitable[None]] | None = None
        """The function that notifies the client of changed tools. It is set when the client lists them."""
        self._line_too_long = False

    async def run(self) -> None:
        """Serve until the standard input ends or the task is cancelled. Calls in progress are then cancelled.

        Raises:
            CommandError: A request is over the size limit. Its id is unknown, so only closing can notify the client.
        """
        server = self._with_sdk_1() if version("mcp").startswith("1.") else self._with_sdk_2()
        options = server.create_initialization_options(NotificationOptions(tools_changed=True))
        async with stdio_server(stdin=cast("Any", self._input_lines())) as (incoming, outgoing):
            watching = create_task(self._catalog.watch(self._notify))
            try:
                await server.run(incoming, outgoing, options)
            finally:
                await cancel_and_wait(watching)
        if self._line_too_long:
            raise CommandError(f"a request is over the limit of {DEFAULT_MESSAGE_BYTES:,} bytes (max_message_bytes)")

    async def _input_lines(self) -> AsyncIterator[str]:
        """Yield the lines of the standard input.

        The SDK's own reader can't be cancelled, so the process would outlive SIGTERM.
        """
        # Not sys.stdin, and never closed: closing waits for a lock that the blocked thread holds.
        stream = open(sys.stdin.fileno(), "rb", closefd=False)  # noqa: ASYNC230, SIM115
        while line := await in_daemon_thread(partial(stream.readline, MAX_LINE_BYTES + 1), "zmqagents-mcp-input"):
            if len(line) > MAX_LINE_BYTES:
                self._line_too_long = True
                return
            yield line.decode(errors="replace")

    async def _notify(self) -> None:
        if self._send_list_changed is not None:
            await self._send_list_changed()

    def _with_sdk_1(self) -> Server[Any]:
        server: Server[Any] = Server("zmqagents", version=__version__)

        async def on_list(_: types.ListToolsRequest) -> types.ServerResult:
            self._send_list_changed = server.request_context.session.send_tool_list_changed
            return types.ServerResult(types.ListToolsResult.model_validate(await self._catalog.list_tools()))

        async def on_call(request: types.CallToolRequest) -> types.ServerResult:
            try:
                result = await self._catalog.call_tool(request.params.name, request.params.arguments)
            except UnknownToolError as error:
                raise mcp.McpError(types.ErrorData(code=types.INVALID_PARAMS, message=str(error))) from None
            return types.ServerResult(types.CallToolResult.model_validate(result))

        # The SDK's decorators would turn a protocol error into a tool result.
        server.request_handlers.update({types.ListToolsRequest: on_list, types.CallToolRequest: on_call})
        return server

    def _with_sdk_2(self) -> Any:
        sdk, subscriptions = import_module("mcp"), import_module("mcp.server.subscriptions")
        bus = subscriptions.InMemorySubscriptionBus()

        async def on_list(context: Any, _: Any) -> types.ListToolsResult:
            if context.protocol_version in import_module("mcp_types.version").HANDSHAKE_PROTOCOL_VERSIONS:
                self._send_list_changed = context.session.send_tool_list_changed
            else:  # since revision 2026-07-28, clients subscribe to notifications
                self._send_list_changed = lambda: bus.publish(subscriptions.ToolsListChanged())
            return types.ListToolsResult.model_validate(await self._catalog.list_tools())

        async def on_call(_: Any, params: types.CallToolRequestParams) -> types.CallToolResult:
            try:
                return types.CallToolResult.model_validate(await self._catalog.call_tool(params.name, params.arguments))
            except UnknownToolError as error:
                raise sdk.MCPError(types.INVALID_PARAMS, str(error)) from None

        return sdk.server.Server(
            "zmqagents",
            version=__version__,
            on_list_tools=on_list,
            on_call_tool=on_call,
            on_subscriptions_listen=subscriptions.ListenHandler(bus),
        )
