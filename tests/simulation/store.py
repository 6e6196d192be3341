"""The state store of a simulated cluster: data that outlive all processes, behind a network and with faults."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tests.twins.store import MemoryData, MemoryStore
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.state import Change, Row, Store

if TYPE_CHECKING:
    from tests.simulation.event_loop import EventLoop
    from tests.simulation.network import Network


USUAL_S = 0.004  # the longest round trip to the store
EVERYBODY = ""


@dataclass(slots=True)
class Write:
    """The store has taken a new state."""

    at_s: float
    key: AgentKey
    version: int
    writer: str
    before: list[str]
    after: list[str]
    heard: bool = False
    """Whether the writer knows."""


class SharedStore:
    """What all processes of a run use. States are lists of message ids, as ``{"handled": [...]}``."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.data = MemoryData()
        self.served = MemoryStore(self.data)
        self.slowest_s = USUAL_S
        self.away_until_s: dict[str, float] = {}
        """By place, or for EVERYBODY."""
        self.lost_answers = 0.0
        """The fraction of calls that are executed though their responses are lost."""
        self.writes: list[Write] = []

    def calm(self) -> None:
        """End its faults."""
        self.slowest_s, self.lost_answers = USUAL_S, 0.0
        self.away_until_s.clear()

    def back_s(self, place: str) -> float:
        """When the process can reach the store, again if it can't now."""
        return max(self.away_until_s.get(one, 0.0) for one in (place, EVERYBODY))

    def handled(self, key: AgentKey) -> list[str]:
        """The messages in the agent's state."""
        row = self.data.rows.get(key)
        return [] if row is None or row.value is None else list(json.loads(row.value)["handled"])

    def commit(self, changes: Sequence[Change], writer: str) -> tuple[list[bool], list[Write]]:
        """Write, and return what was committed, and the record of what is new."""
        before = {change.key: self.handled(change.key) for change in changes if change.value is not None}
        kept = result_of(self.served.commit(changes))
        writes = [
            Write(self.network.now_s, change.key, change.version, writer, before[change.key], self.handled(change.key))
            for change, is_kept in zip(changes, kept, strict=True)
            if is_kept and change.value is not None
        ]
        self.writes += writes
        return kept, writes


class StoreConnection(Store):
    """One process's client of the store. Its requests arrive even if the process has abandoned them, or died."""

    def __init__(self, store: SharedStore, loop: EventLoop, name: str, place: str, do: Callable[..., None]) -> None:
        """``do`` runs an input of the process."""
        self._store = store
        self._loop = loop
        self._name = name
        self._place = place
        self._do = do

    async def open(self) -> str:
        """See Store."""
        return await self._ask(lambda: self._store.data.identity)

    async def claim(self, keys: Sequence[str]) -> list[Row]:
        """See Store."""
        return await self._ask(lambda: result_of(self._store.served.claim(keys)))

    async def commit(self, changes: Sequence[Change]) -> list[bool]:
        """See Store."""
        kept, writes = await self._ask(lambda: self._store.commit(changes, self._name))
        for write in writes:
            write.heard = True
        return kept

    async def outcomes(self, asked: Sequence[tuple[str, str]]) -> list[bytes | None]:
        """See Store."""
        return await self._ask(lambda: result_of(self._store.served.outcomes(asked)))

    async def rows(self, prefix: str, after: str, limit: int) -> list[Row]:
        """See Store."""
        return await self._ask(lambda: result_of(self._store.served.rows(prefix, after, limit)))

    async def forget(self, keys: Sequence[str]) -> None:
        """See Store."""
        await self._ask(lambda: result_of(self._store.served.forget(keys)))

    async def close(self) -> None:
        """See Store."""

    async def _ask[T](self, work: Callable[[], T]) -> T:
        """Let the store do ``work`` when the request arrives, which is once it can be reached again."""
        store, network = self._store, self._store.network
        answer: asyncio.Future[T] = self._loop.create_future()

        def arrive() -> None:
            back_s = store.back_s(self._place)
            if back_s > network.now_s:
                if network.random.random() < 0.5:
                    reply(ConnectionRefusedError("nobody listens"))
                else:
                    network.at(back_s, arrive)
                return
            result = work()
            if store.lost_answers and network.random.random() < store.lost_answers:
                reply(ConnectionResetError("lost on its way"))
            else:
                reply(result)

        def reply(result: T | Exception) -> None:
            network.after(self._delay_s(), lambda: self._do(lambda: _end(answer, result)))

        network.after(self._delay_s(), arrive)
        return await answer

    def _delay_s(self) -> float:
        return self._store.network.random.uniform(0, self._store.slowest_s / 2)


def _end(answer: asyncio.Future[Any], result: object) -> None:
    if answer.done():
        return
    if isinstance(result, Exception):
        answer.set_exception(result)
    else:
        answer.set_result(result)


def result_of[T](work: Coroutine[Any, Any, T]) -> T:
    """The result of a coroutine that never suspends."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("it waits")
