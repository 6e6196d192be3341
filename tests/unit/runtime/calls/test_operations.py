"""What a caller gets that can do without an operation's result."""

import asyncio
from functools import partial

import pytest

from tests.support.clusters import eventually, joined_peers, node_of, within
from tests.support.internals import lifecycle_of
from tests.support.timeouts import NEVER_S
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


async def test_cancelled_wait_ends_at_the_peer_and_leaves_the_others_of_its_poll(wired):
    server, caller = await wired.pair()
    waiting, gate = set(), asyncio.Event()

    async def count(word):
        waiting.add(word)
        try:
            await gate.wait()
        finally:
            waiting.remove(word)
        return len(word)

    lifecycle_of(server).running.operations.serve([COUNT.served_by(count)])
    ask = partial(lifecycle_of(caller).running._long_polls.ask, node_of(server).node_id, COUNT)
    first, unsent, sent, last = (asyncio.create_task(ask(word)) for word in ("first", "unsent", "sent", "last"))
    await asyncio.sleep(0)
    unsent.cancel()
    await eventually(lambda: waiting == {"first", "sent", "last"})
    sent.cancel()
    await eventually(lambda: waiting == {"first", "last"})
    gate.set()
    assert await within(asyncio.gather(first, last)) == [5, 4]
