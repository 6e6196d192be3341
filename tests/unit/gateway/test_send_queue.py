"""Messages leave in order, as fast as they are read, and closing a queue releases its waiters."""

from __future__ import annotations

import asyncio

from tests.support.timeouts import DEADLINE_S
from zmqagents.gateway.send_queue import SendQueue


async def test_messages_leave_in_order_and_waiters_are_notified() -> None:
    taken: list[bytes] = []
    room = asyncio.Semaphore(0)

    async def take(message: bytes) -> None:
        await room.acquire()
        taken.append(message)

    queue = SendQueue(take)
    running = asyncio.ensure_future(queue.run())
    sent: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    queue.put(b"first")
    queue.put(b"second", sent)
    below = asyncio.ensure_future(queue.below(7))
    await asyncio.sleep(0)
    assert not below.done()
    room.release()
    await asyncio.wait_for(below, DEADLINE_S)
    assert not sent.done()
    room.release()
    await asyncio.wait_for(sent, DEADLINE_S)
    assert taken == [b"first", b"second"]
    running.cancel()


async def test_close_releases_waiters_and_drops_later_messages() -> None:
    async def fail(_: bytes) -> None:
        raise ConnectionError

    queue = SendQueue(fail)
    queue.put(b"1234")
    waiting = asyncio.ensure_future(queue.below(1))
    outcome = await asyncio.gather(queue.run(), return_exceptions=True)
    assert isinstance(outcome[0], ConnectionError)
    await asyncio.wait_for(waiting, DEADLINE_S)
    queue.put(b"1234")
    assert queue.waiting_bytes == 0
