"""Keeps an instance of zeroconf away from the global generator of ``random``, which belongs to the application.

zeroconf draws the delays of its answers from that generator, whenever any process on the link sends a query. A program
that has called ``random.seed`` would then get other numbers in each run, and equal programs would all answer at once.
zeroconf has no setting for this, and is compiled, so both functions replace parts of the one instance that is ours.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

from zmqagents._platform import environment

JITTER_S = (0.02, 0.12)  # RFC 6762 section 6: the delay of an answer that many hosts give
REPEAT_AFTER_S = 1.0  # the same section: no record is multicast more often

_FLAGS_OFFSET = 2  # RFC 1035 section 4.1.1
_TRUNCATED = 0x02

type Answers = Mapping[Any, Iterable[Any]]
"""Records, each with its additional records."""


def delay_answers_ourselves(zeroconf: Any, multicast: Callable[[Answers], None]) -> None:
    """Replace the queues of delayed answers. Call it before the event loop turns, which opens the sockets."""
    with suppress(AttributeError, TypeError):  # a later release with other parts should still discover peers
        queue = type("Queue", (_DelayedAnswers, type(zeroconf.out_queue)), {})  # compiled code checks the class
        zeroconf.out_queue = queue(multicast, 0.0)
        zeroconf.out_delay_queue = queue(multicast, REPEAT_AFTER_S)
        zeroconf.query_handler = type(zeroconf.query_handler)(zeroconf)


def answer_truncated_queries_at_once(zeroconf: Any) -> None:
    """Skip the random wait for the rest of a query's known answers. At worst, our one record is sent needlessly."""
    for reader in zeroconf.engine.readers:
        reader.transport.set_protocol(_Untruncated(reader.transport.get_protocol()))


class _DelayedAnswers:
    """Multicasts answers after a random delay, together with those that are added meanwhile."""

    def __init__(self, multicast: Callable[[Answers], None], delay_s: float) -> None:
        self._multicast = multicast
        self._delay_s = delay_s
        self._waiting: dict[Any, Iterable[Any]] = {}

    def async_add(self, _now_ms: float, answers: Answers) -> None:
        if not self._waiting:
            jitter_s = environment.current.random.uniform(*JITTER_S)
            asyncio.get_running_loop().call_later(self._delay_s + jitter_s, self._send)
        self._waiting.update(answers)

    def _send(self) -> None:
        answers, self._waiting = self._waiting, {}
        self._multicast(answers)


class _Untruncated(asyncio.DatagramProtocol):
    """Passes packets on without their flag for truncation."""

    def __init__(self, listener: asyncio.DatagramProtocol) -> None:
        self._listener = listener

    def datagram_received(self, data: bytes, addr: Any) -> None:
        if len(data) > _FLAGS_OFFSET and data[_FLAGS_OFFSET] & _TRUNCATED:
            packet = bytearray(data)
            packet[_FLAGS_OFFSET] ^= _TRUNCATED
            data = bytes(packet)
        self._listener.datagram_received(data, addr)

    def error_received(self, exc: Exception) -> None:
        self._listener.error_received(exc)

    def connection_lost(self, exc: Exception | None) -> None:
        self._listener.connection_lost(exc)
