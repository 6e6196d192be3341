"""``zmqagents gateway`` as a process of its own."""

from __future__ import annotations

import asyncio
import re
import signal

import pytest

from tests.support.agents import Echo, agent
from tests.support.clusters import eventually, new_name, within
from tests.support.commands import command, run
from tests.support.gateways import make_worker, stop_worker
from tests.support.messages import Text

pytestmark = [pytest.mark.integration, pytest.mark.real_start]


async def line_with(process: asyncio.subprocess.Process, pattern: str) -> re.Match[str]:
    """The first match on the standard error."""
    assert process.stderr is not None
    while True:
        line = (await within(process.stderr.readline())).decode()
        assert line, f"it ended without {pattern!r}"
        found = re.search(pattern, line)
        if found is not None:
            return found


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
async def test_gateway_logs_joins_and_departures_and_exits_cleanly_under_load(number: signal.Signals) -> None:
    arguments = ("--bind", "127.0.0.1:0", "--cluster", new_name(), "--listen", "loopback")
    async with command("gateway", "--no-login", *arguments) as process:
        address = (await line_with(process, r"can connect to (\S+);"))[1]
        worker = await make_worker(address, Echo)
        await line_with(process, r"grpc-\S+ connected from ipv4:127\.0\.0\.1:\d+")
        visitor = await make_worker(address)
        await line_with(process, r"grpc-\S+ connected")
        await stop_worker(visitor)
        await line_with(process, r"grpc-\S+ disconnected; its registrations are retained for 150 s")

        calls = [asyncio.ensure_future(worker.send_message(Text("hi"), agent("echo"))) for _ in range(500)]
        await within(calls[0])
        connection = worker._host_connection
        assert connection is not None
        await eventually(connection._send_queue.empty)  # AutoGen's runtime never ends a call that it can't send
        process.send_signal(number)
        outcomes = await within(asyncio.gather(*calls, return_exceptions=True))
        others = [str(outcome) for outcome in outcomes if outcome != Text("hi")]
        assert [text for text in others if "the gateway was stopped" not in text] == []
        assert await within(process.wait()) == 0
        await stop_worker(worker)


async def test_top_shows_the_agents_of_a_worker() -> None:
    arguments = ("--cluster", new_name(), "--listen", "loopback")
    async with command("gateway", "--no-login", "--bind", "127.0.0.1:0", *arguments) as process:
        address = (await line_with(process, r"can connect to (\S+);"))[1]
        worker = await make_worker(address, Echo)
        await within(worker.send_message(Text("hi"), agent("echo")))
        shown = (await run("top", "--json", *arguments)).document
        assert [(one["type"], one["agents"]) for one in shown["types"]] == [("echo", 1)]
        await stop_worker(worker)


async def test_gateway_without_a_login_says_what_to_set() -> None:
    ended = await run("gateway", "--bind", "127.0.0.1:0")
    assert ended.status == 2
    assert "ZMQAGENTS_GATEWAY_TOKEN" in ended.stderr
    assert "--no-login" in ended.stderr


async def test_second_gateway_reports_that_the_port_is_in_use() -> None:
    arguments = ("--cluster", new_name(), "--listen", "loopback")
    async with command("gateway", "--no-login", "--bind", "127.0.0.1:0", *arguments) as process:
        address = (await line_with(process, r"can connect to (\S+);"))[1]
        ended = await run("gateway", "--no-login", "--bind", address, *arguments)
        assert ended.status == 2
        assert f"--bind {address}: can't listen there; is another gateway running?" in ended.stderr
