"""Whole runtimes on the memory transport, so that a test can cut, kill and freeze them.

A test that uses the fixture ``wired`` runs in virtual time; see ``tests/twins/clock.py``. For that, the ``conftest.py``
of its folder imports the fixture together with ``pytest_asyncio_loop_factories``.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any
from unittest import mock

import pytest

from tests.support.clusters import Cluster, endpoint_of, eventually, joined_peers, node_of
from tests.support.internals import lifecycle_of
from tests.twins.clock import VirtualLoop
from tests.twins.transport import MemoryHub
from zmqagents import ZmqAgentRuntime
from zmqagents.protocol.wire.codec import decode_envelope
from zmqagents.runtime.schema import kind_of
from zmqagents.state.group_commit import GroupCommit

QUICK = {"zmtp_heartbeat_s": 0.02, "heartbeat_s": 0.05, "drain_timeout_s": 0.5}
"""So that what takes seconds in a cluster takes tenths of one here."""


class WiredCluster(Cluster):
    """A cluster whose network is ``hub``."""

    def __init__(self) -> None:
        super().__init__()
        self.hub = MemoryHub()
        self.written: set[tuple[str, str]] = set()

    def make(self, **settings: Any) -> ZmqAgentRuntime:
        """See ``Cluster``."""
        return super().make(**{**QUICK, **settings})

    def kill(self, runtime: ZmqAgentRuntime) -> None:
        """End its network as SIGKILL does; its tasks keep running without effect."""
        self.stop_heartbeats(runtime)
        self.hub.kill(node_of(runtime).node_id)

    def stop_heartbeats(self, runtime: ZmqAgentRuntime) -> None:
        """It no longer shows in the store that it is alive."""
        lifecycle_of(runtime).running.durable.liveness._store = None


async def introduce(one: ZmqAgentRuntime, other: ZmqAgentRuntime) -> None:
    """Let two runtimes that have started apart find each other."""
    lifecycle_of(one).running.driver.peer_discovered([endpoint_of(other)], None)
    await eventually(lambda: joined_peers(one) and joined_peers(other))


def delay(source: ZmqAgentRuntime, destination: ZmqAgentRuntime, delay_s: float) -> None:
    """From now on, what one runtime sends to the other arrives that much later, in order."""
    driver = lifecycle_of(destination).running.driver
    receive, source_id, late = driver.node.receive, node_of(source).node_id, deque()

    def arrive():
        if not driver.closed:
            receive(*late.popleft(), driver.now_s)
            driver.perform()

    def receive_later(path, parts, now_s):
        if decode_envelope(parts).source == source_id:
            late.append((path, parts))
            asyncio.get_running_loop().call_later(delay_s, arrive)
        else:
            receive(path, parts, now_s)

    driver.node.receive = receive_later


@contextmanager
def written_records() -> Iterator[set[tuple[str, str]]]:
    """Collects the key and the queue of each record that a runtime of this process writes."""
    written: set[tuple[str, str]] = set()
    submit = GroupCommit.submit

    def collecting(store, transactions, **options):
        written.update((write.key, write.record.queue) for one in transactions for write in one.writes if write.record)
        return submit(store, transactions, **options)

    with mock.patch.object(GroupCommit, "submit", collecting):
        yield written


def is_in_schema(key: str, queue: str) -> bool:
    kind = kind_of(key)
    return kind is not None and any(listed.matches(queue) for listed in kind.queues)


@asynccontextmanager
async def wired_cluster() -> AsyncIterator[WiredCluster]:
    """A cluster on a memory network. It fails a test in which a runtime writes a record that the schema lacks."""
    cluster = WiredCluster()
    with (
        mock.patch.object(ZmqAgentRuntime, "_make_transport", side_effect=cluster.hub.transport),
        written_records() as cluster.written,
    ):
        try:
            yield cluster
        finally:
            await cluster.close()
    unlisted = [(key, queue) for key, queue in cluster.written if not is_in_schema(key, queue)]
    assert not unlisted, "add this kind of record to runtime/schema.py"


def pytest_asyncio_loop_factories(item):
    """A test that uses ``wired``, directly or through a fixture, runs in virtual time unless it is marked otherwise."""
    if "wired" in item.fixturenames and not item.get_closest_marker("real_clock"):
        return {"virtual": VirtualLoop}
    return {"real": asyncio.new_event_loop}


@pytest.fixture
async def wired(request) -> AsyncIterator[WiredCluster]:
    if not request.node.get_closest_marker("real_clock"):  # on a busy machine, the times of QUICK would expire
        is_virtual = isinstance(asyncio.get_running_loop(), VirtualLoop)
        assert is_virtual, "import wired and pytest_asyncio_loop_factories in this folder's conftest.py"
    async with wired_cluster() as cluster:
        yield cluster
