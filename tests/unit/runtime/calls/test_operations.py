"""What a caller gets that can do without an operation's result."""

import asyncio

import pytest

from tests.integration.clusters import eventually, joined_peers, node_of
from tests.internals import lifecycle_of
from tests.timeouts import NEVER_S
from zmqagents.errors import CallTimeoutError, PeerLost, StoreError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.runtime.operations.requests import UNREACHABLE, OperationSpec

COUNT = OperationSpec[str, int](Operation.WAITS, str, int, background=True)


@pytest.fixture
async def try_ask(wired):
    caller, server = await wired.host(), await wired.host()
    await eventually(lambda: joined_peers(caller) == 1)

    async def count(behaviour):
        if behaviour == "fails":
            raise StoreError("it is away")
        if behaviour == "dies":
            wired.hub.kill(node_of(server).node_id)
        if behaviour in ("hangs", "dies"):
            await asyncio.Event().wait()
        return "no number" if behaviour == "babbles" else 0

    lifecycle_of(server).running.operations.serve([COUNT.served_by(count)])

    def ask(behaviour):
        node_id = bytes(16) if behaviour == "is unknown" else node_of(server).node_id
        timeout_s = 0.01 if behaviour == "hangs" else NEVER_S
        return lifecycle_of(caller).running.operations.try_ask(node_id, COUNT, behaviour, timeout_s=timeout_s)

    return ask


async def test_try_ask_returns_the_result(try_ask):
    assert await try_ask("responds") == 0


@pytest.mark.parametrize(
    ("behaviour", "error"),
    [
        ("fails", StoreError),
        ("hangs", CallTimeoutError),
        ("babbles", ValueError),
        ("dies", PeerLost),
        ("is unknown", UNREACHABLE),
    ],
)
async def test_try_ask_returns_why_there_is_no_result(try_ask, behaviour, error):
    assert isinstance((await try_ask(behaviour)).error, error)
