"""A path keeps its connection until a successor with another heartbeat is up, whatever happens to that one."""

import asyncio
import contextlib
import errno

import pytest
import zmq

from tests.contract.transports import LockedTransport, Node, eventually
from zmqagents.endpoints import parse_endpoint
from zmqagents.transport.zeromq import paths

pytestmark = pytest.mark.integration


class Gate:
    """A proxy that hangs up on new connections while it is shut."""

    def __init__(self, endpoint):
        self.is_shut = False
        self.accepted = 0
        self.writers = []
        self.tasks = []
        self._target = parse_endpoint(endpoint)

    async def listen(self):
        self.server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        return f"tcp://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    async def _accept(self, reader, writer):
        self.accepted += 1
        if self.is_shut:
            writer.close()
            return
        far_reader, far_writer = await asyncio.open_connection(*self._target)
        self.writers += [writer, far_writer]
        self.tasks += map(asyncio.create_task, (self._carry(reader, far_writer), self._carry(far_reader, writer)))

    async def _carry(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    def cut(self):
        for writer in self.writers:
            writer.close()


@pytest.fixture
async def outdated():
    """Yields two nodes and a gate, through which path 1 has the heartbeat of an overload that has passed."""
    a, b = Node(LockedTransport, "a"), Node(LockedTransport, "b")
    gate = Gate(b.endpoint)
    a.transport.set_overloaded(is_overloaded=True)
    await a.dial(1, await gate.listen())
    a.transport.set_overloaded(is_overloaded=False)
    yield a, b, gate
    await a.close()
    await b.close()
    gate.server.close()
    gate.cut()
    await asyncio.gather(*gate.tasks)


def dialler_of(node):
    return node.transport._sockets.dialler


@pytest.mark.parametrize("fault", ["hangs up", "refuses"])
async def test_failing_successor_is_abandoned_without_a_report_and_the_path_still_works(outdated, fault):
    a, b, gate = outdated
    gate.is_shut = True
    if fault == "refuses":
        gate.server.close()
    a.transport.renew(1)
    await eventually(lambda: not dialler_of(a)._successors, "end of the successor")
    assert a.seen.events == [("up", 1)]
    assert a.send(1, b"still")
    await b.seen.saw("message", a.id, [b"still"])


async def test_abandoned_renewal_is_repeated_later(outdated, monkeypatch):
    monkeypatch.setattr(paths, "RENEW_AGAIN_S", 0.05)
    a, _, gate = outdated
    gate.is_shut = True
    a.transport.renew(1)
    await eventually(lambda: gate.accepted > 1 + paths.MAX_SUCCESSOR_FAILURES, "second successor")
    gate.is_shut = False
    await a.seen.saw("up", 1, times=2)
    assert a.seen.events == [("up", 1), ("up", 1)]


async def test_successor_takes_over_a_path_that_is_lost_meanwhile(outdated):
    a, _, gate = outdated
    gate.server.close()
    a.transport.renew(1)
    gate.cut()
    await a.seen.saw("refused", 1)
    assert a.seen.events[:3] == [("up", 1), ("down", 1), ("refused", 1)]


async def test_successor_that_waits_for_a_descriptor_is_dialled_once(outdated, monkeypatch):
    def fail(*_):
        attempts.append(True)
        raise zmq.ZMQError(errno.EMFILE)

    a, _, gate = outdated
    attempts = []
    with monkeypatch.context() as patch:
        patch.setattr(dialler_of(a), "_new_socket", fail)
        a.transport.renew(1)
        a.transport.renew(1)
    assert a.send(1, b"meanwhile")
    await a.seen.saw("up", 1, times=2)
    assert (len(attempts), gate.accepted) == (1, 2)


async def test_closing_a_path_closes_its_successor(outdated):
    a, b, _ = outdated
    a.transport.renew(1)
    a.transport.close_path(1)
    await a.dial(2, b.endpoint)
    assert a.seen.events == [("up", 1), ("up", 2)]
    assert not dialler_of(a)._successors
