"""``zmqagents dashboard`` as a server: who gets the page, and by which address."""

from __future__ import annotations

import asyncio
import urllib.error
import urllib.request

import pytest

from tests.support.clusters import new_name, within
from tests.support.commands import command, run
from tests.support.processes import DEADLINE_S

pytestmark = pytest.mark.integration


async def status(address: str, **headers: str) -> int:
    """Of the answer to a GET request."""

    def get() -> int:
        try:
            with urllib.request.urlopen(urllib.request.Request(address, headers=headers), timeout=DEADLINE_S) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    return await asyncio.to_thread(get)


@pytest.mark.real_start
async def test_page_requires_its_token_and_an_allowed_host() -> None:
    async with command("dashboard", "--cluster", new_name(), "--listen", "loopback") as process:
        assert process.stdout is not None
        address = (await within(process.stdout.readline())).decode().strip()
        bare = address.partition("?")[0]
        assert await status(address) == 200
        assert await status(bare) == 403
        assert await status(f"{bare}looks?token=guess") == 403
        assert await status(address, Host="evil.example") == 421


async def test_shared_page_is_served_at_each_printed_address_and_allowed_host() -> None:
    arguments = (
        "--bind",
        "0.0.0.0:0",
        "--allowed-host",
        "Shop.example",
        "--cluster",
        new_name(),
        "--listen",
        "loopback",
    )
    async with command("dashboard", *arguments) as process:
        assert process.stdout is not None
        addresses = [""]
        while "//127.0.0.1:" not in addresses[-1]:  # the last one
            addresses.append((await within(process.stdout.readline())).decode().strip())
            assert await status(addresses[-1]) == 200
        assert await status(addresses[-1], Host="SHOP.example:443") == 200
        assert await status(addresses[-1], Host="evil.example") == 421


async def test_bind_takes_a_host_name() -> None:
    async with command(
        "dashboard", "--bind", "localhost:0", "--cluster", new_name(), "--listen", "loopback"
    ) as process:
        assert process.stdout is not None
        assert (await within(process.stdout.readline())).startswith(b"http://localhost:")


async def test_non_local_host_is_named_as_the_cause() -> None:
    ended = await run("dashboard", "--bind", "nosuchhost.invalid:0")
    assert ended.status == 1
    assert "--bind takes an address or a name of this machine" in ended.stderr
