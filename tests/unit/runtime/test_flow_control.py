"""Messages queue for window capacity and leave in order."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, cast

import pytest

from tests.support.timeouts import DEADLINE_S
from tests.unit.protocol.builders import node_id
from zmqagents.driver import Driver
from zmqagents.errors import BackpressureError, RuntimeNotStartedError, SerializationError
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.runtime.operations.flow_control import QueueKind, SendQueues

ONE, TWO = node_id(1), node_id(2)
UNREADABLE = "unreadable"


class Link:
    """Stands for driver and node: nodes take as many messages as they have been given room for."""

    def __init__(self) -> None:
        self.room: Counter[NodeId] = Counter()
        self.closed = False
        self.on_change: Callable[[], None] | None = None

    def backpressure_error(self, peer: NodeId, timeout_s: float) -> BackpressureError:
        return BackpressureError(f"{peer!r} for {timeout_s:g} s", peer=repr(peer))

    def give(self, peer: NodeId, count: int) -> None:
        self.room[peer] += count
        if self.on_change is not None:
            self.on_change()


class Senders:
    """What is sent through one ``SendQueues``. Each sender has one message, and goes on when that is sent."""

    def __init__(self, timeout_s: float = DEADLINE_S) -> None:
        self.link = Link()
        self.counts: dict[NodeId, int] = {}
        self.queues = SendQueues(cast("Driver", self.link), timeout_s, self.counts)
        self.kind = QueueKind(lambda peer: self.link.room[peer] > 0, self._send)
        self.sent: list[str] = []

    def _send(self, peer: NodeId, name: str, sender: asyncio.Future[None]) -> None:
        if name == UNREADABLE:
            raise SerializationError(name)
        self.link.room[peer] -= 1
        self.sent.append(name)
        sender.set_result(None)

    def wait(self, name: str, peer: NodeId = ONE, kind: QueueKind | None = None) -> asyncio.Future[None]:
        sender: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.queues.wait(peer, kind or self.kind, name, sender)
        return sender


class Clock:
    """The event loop's clock: it stands still but for the steps that a test takes."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        loop = asyncio.get_running_loop()
        self.now_s = loop.time()
        monkeypatch.setattr(loop, "time", lambda: self.now_s)

    async def advance(self, seconds: float) -> None:
        """Whatever is due by then is done."""
        self.now_s += seconds
        for _ in range(2):
            await asyncio.sleep(0)


async def ended(senders: Iterable[asyncio.Future[None]]) -> list[Any]:
    return await asyncio.wait_for(asyncio.gather(*senders, return_exceptions=True), DEADLINE_S)


async def test_messages_within_capacity_are_sent_at_once_and_in_order() -> None:
    senders = Senders()
    waiting = [senders.wait(name) for name in "abcd"]
    senders.link.give(ONE, 3)
    assert senders.sent == ["a", "b", "c"]
    senders.link.give(ONE, 1)
    assert await ended(waiting) == [None] * 4
    assert senders.sent == ["a", "b", "c", "d"]
    assert senders.link.on_change is None


async def test_each_node_and_each_kind_of_message_has_a_queue_of_its_own() -> None:
    senders = Senders()
    senders.wait("a")
    senders.wait("b", TWO)
    senders.wait("c", kind=QueueKind(lambda _: True, senders.kind.send))
    senders.link.give(TWO, 1)
    assert senders.sent == ["b", "c"]


async def test_later_message_queues_behind_waiting_ones_despite_capacity() -> None:
    senders = Senders()
    sender = senders.wait("a")
    senders.link.room[ONE] = 1
    assert senders.queues.must_wait(ONE, senders.kind)
    senders.link.give(ONE, 0)
    assert await ended([sender]) == [None]
    assert senders.queues.must_wait(ONE, senders.kind), "its room is used up"


async def test_cancelled_sender_is_skipped() -> None:
    senders = Senders()
    waiting = [senders.wait(name) for name in "abc"]
    waiting[1].cancel()
    senders.link.give(ONE, 2)
    await ended(waiting)
    assert senders.sent == ["a", "c"]


async def test_unsendable_message_fails_only_its_sender() -> None:
    senders = Senders()
    waiting = [senders.wait(name) for name in (UNREADABLE, "b")]
    senders.link.give(ONE, 1)
    assert [type(outcome) for outcome in await ended(waiting)] == [SerializationError, type(None)]


async def test_send_timeout_names_the_node_and_sends_nothing_afterwards() -> None:
    senders = Senders(timeout_s=0.05)
    outcomes = await ended([senders.wait(name) for name in "ab"])
    assert [type(outcome) for outcome in outcomes] == [BackpressureError] * 2
    assert outcomes[0].peer == repr(ONE)
    senders.link.give(ONE, 5)
    assert senders.sent == []
    assert senders.link.on_change is None


async def test_later_senders_get_their_full_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, senders = Clock(monkeypatch), Senders(timeout_s=2.0)
    first = senders.wait("a")
    await clock.advance(1.0)
    second = senders.wait("b")
    await clock.advance(1.5)
    [outcome] = await ended([first])
    assert isinstance(outcome, BackpressureError)
    assert not second.done()
    senders.link.give(ONE, 1)
    assert await ended([second]) == [None]
    assert senders.sent == ["b"]


async def test_later_senders_time_out_at_their_own_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, senders = Clock(monkeypatch), Senders(timeout_s=2.0)
    first = senders.wait("a")
    await clock.advance(1.0)
    second = senders.wait("b")
    await clock.advance(1.0)
    assert (first.done(), second.done()) == (True, False)
    await clock.advance(1.0)
    outcomes = await ended([first, second])
    assert [type(outcome) for outcome in outcomes] == [BackpressureError] * 2


async def test_no_sender_times_out_while_the_node_accepts_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, senders = Clock(monkeypatch), Senders(timeout_s=2.0)
    waiting = [senders.wait(name) for name in "abc"]
    for sender in waiting:
        await clock.advance(1.2)
        senders.link.give(ONE, 1)
        assert await ended([sender]) == [None]


async def test_priority_messages_are_sent_ahead_of_older_ones() -> None:
    senders = Senders()
    senders.wait("a")
    senders.wait("b", kind=senders.kind._replace(first=True))
    senders.link.give(ONE, 2)
    assert senders.sent == ["b", "a"]


async def test_waiting_senders_fail_when_the_runtime_stops() -> None:
    senders = Senders()
    sender = senders.wait("a")
    senders.link.closed = True
    senders.link.give(ONE, 1)
    with pytest.raises(RuntimeNotStartedError, match="was stopped before the message was sent"):
        await asyncio.wait_for(sender, DEADLINE_S)
    assert senders.sent == []
