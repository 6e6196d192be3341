"""Messages leave in order, as fast as they are read, and closing an outbox releases its waiters."""

from __future__ import annotations

import asyncio

from tests.timeouts import DEADLINE_S
from zmqagents.gateway.outbox import Outbox


async def test_messages_leave_in_order_and_waiters_are_notified() -> None:
    taken: list[bytes] = []
    room = asyncio.Semaphore(0)

    async def take(message: bytes) -> None:
        await room.acquire()
        taken.append(message)

    outbox = Outbox(take)
    running = asyncio.ensure_future(outbox.run())
    passed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    outbox.put(b"first")
    outbox.put(b"second", passed)
    below = asyncio.ensure_future(outbox.below(7))
    await asyncio.sleep(0)
    assert not below.done()
    room.release()
    await asyncio.wait_for(below, DEADLINE_S)
    assert not passed.done()
    room.release()
    await asyncio.wait_for(passed, DEADLINE_S)
    assert taken == [b"first", b"second"]
    running.cancel()


async def test_close_releases_waiters_and_drops_later_messages() -> None:
    async def fail(_: bytes) -> None:
        raise ConnectionError

    outbox = Outbox(fail)
    outbox.put(b"1234")
    waiting = asyncio.ensure_future(outbox.below(1))
    outcome = await asyncio.gather(outbox.run(), return_exceptions=True)
    assert isinstance(outcome[0], ConnectionError)
    await asyncio.wait_for(waiting, DEADLINE_S)
    outbox.put(b"1234")
    assert outbox.waiting_bytes == 0
