"""The smallest peer that SPEC.md allows, using only pyzmq and msgpack: a quiet member that cannot be dialled.

It hosts the type ``clerk``, which responds to a Text in capitals, unless the text is "wait". It calls ``echo/a`` once
that has a host, and reports the response. It trusts its connections, so it never retransmits.
"""

from __future__ import annotations

import json
import os
import sys
import time
from dataclasses import dataclass
from typing import Any

import msgpack
import zmq

ANYONE = bytes(16)
HELLO, WELCOME, ACK, PING, PONG, SYNC_PULL, SYNC_PUSH, SEEK = 1, 2, 3, 4, 5, 7, 8, 14
REQUEST, REPLY, ERROR, CENSUS, CLAIM = 16, 17, 18, 23, 24
PULL_EVERY_S = 1.0


@dataclass
class Peer:
    """A node at the other end of a connection."""

    socket: zmq.Socket[bytes]
    node_id: bytes = ANYONE
    session: int = 0
    received: int = 0
    sent: int = 0


class Stranger:
    def __init__(self, cluster: str, seed: str) -> None:
        self.node_id = b"s" + os.urandom(15)
        self.cluster = cluster
        types = {"clerk": ["by_key", 100]}
        reads = {"*": ["application/json"]}
        started_ms = int(1_000 * time.time())
        self.record = [
            self.node_id, 1, 1, "stranger", cluster, [], [], [1, 1], types, [], {}, reads, 0, 0, started_ms, 1
        ]  # fmt: skip
        self.endpoints: dict[bytes, str] = {}
        self.peers: list[Peer] = []
        self.poller = zmq.Poller()
        self.poller.register(sys.stdin.fileno(), zmq.POLLIN)
        self.has_called = False
        self.dial(seed)

    def dial(self, endpoint: str) -> None:
        socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
        socket.routing_id = self.node_id
        socket.heartbeat_ivl, socket.heartbeat_timeout, socket.heartbeat_ttl = 750, 2_750, 3_500
        socket.connect(endpoint)
        self.poller.register(socket, zmq.POLLIN)
        self.peers.append(Peer(socket))
        self.send(self.peers[-1], [PING, 1, 0])

    def send(self, peer: Peer, frame: list[Any]) -> None:
        is_data = frame[0] >= REQUEST
        peer.sent += is_data
        session = 0 if peer.node_id == ANYONE else 1
        first = peer.sent if is_data else 0
        header = [1, self.node_id, peer.node_id, session, first, peer.session, peer.received, [frame]]
        peer.socket.send(msgpack.packb(header))

    def run(self) -> None:
        """Until the test ends, which closes our standard input."""
        pulls = 0
        pull_at_s = 0.0
        while True:
            for source, _ in self.poller.poll(100):
                if source == sys.stdin.fileno():
                    return
                self.read(next(peer for peer in self.peers if peer.socket is source))
            known = [peer for peer in self.peers if peer.session]
            if known and time.monotonic() >= pull_at_s:
                pull_at_s = time.monotonic() + PULL_EVERY_S
                pulls += 1
                self.send(known[pulls % len(known)], [SYNC_PULL, 1, [[self.node_id, self.record[1], False]]])

    def read(self, peer: Peer) -> None:
        head, *parts = peer.socket.recv_multipart()
        _, source, _, session, first, _, _, frames = msgpack.unpackb(head)
        for number, frame in enumerate(frames, first):
            if first:
                if number <= peer.received:
                    continue
                peer.received = number
            if frame[0] in (HELLO, WELCOME, SYNC_PUSH) and not isinstance(frame[-1], bytes):
                count = 1 if frame[-1] is None else frame[-1]
                frame[-1] = b"".join(parts[:count])
                del parts[:count]
            self.take(peer, source, session, frame)
        if first:
            self.send(peer, [ACK, False])

    def take(self, peer: Peer, source: bytes, session: int, frame: list[Any]) -> None:
        kind = frame[0]
        if kind == PONG and peer.node_id == ANYONE:
            peer.node_id = source
            self.send(peer, [HELLO, 1, 1, self.cluster, 0, msgpack.packb(self.record)])
        elif kind in (HELLO, WELCOME):
            self.learn([frame[-1]])
            peer.session = session
            if kind == HELLO:
                self.send(peer, [WELCOME, 1, self.cluster, session, msgpack.packb(self.record)])
        elif kind == PING:
            self.send(peer, [PONG, frame[1]])
        elif kind == SYNC_PULL:
            self.send(peer, [SYNC_PUSH, frame[1], True, [], msgpack.packb([msgpack.packb(self.record)])])
        elif kind == SYNC_PUSH:
            self.learn(msgpack.unpackb(frame[-1]))
            self.call(peer)
        elif kind == SEEK and frame[1] == self.node_id and frame[2] in self.endpoints:
            if all(other.node_id != frame[2] for other in self.peers):
                self.dial(self.endpoints[frame[2]])
        else:
            self.serve(peer, frame)

    def serve(self, peer: Peer, frame: list[Any]) -> None:
        kind = frame[0]
        if kind == CENSUS:
            self.send(peer, [CLAIM, frame[1], True, []])
        elif kind == REQUEST:
            text = json.loads(frame[10])["content"]
            if text == "wait":
                report("waiting")
            else:
                answer = json.dumps({"content": text.upper()}).encode()
                self.send(peer, [REPLY, frame[1], "Text", "application/json", answer])
        elif kind in (REPLY, ERROR):
            report("answered", value=json.loads(frame[4])["content"] if kind == REPLY else frame[3:5])

    def learn(self, records: list[bytes]) -> None:
        for encoded in records:
            record = msgpack.unpackb(encoded)
            if len(record) > 2 and record[5]:  # an array of two has changes only
                self.endpoints[record[0]] = record[5][0]

    def call(self, peer: Peer) -> None:
        if not self.has_called:
            self.has_called = True
            payload = json.dumps({"content": "from a stranger"}).encode()
            self.send(peer, [REQUEST, 1, "echo/a", "m1", None, "Text", "application/json", None, 0, None, payload])


def report(what: str, **values: Any) -> None:
    sys.stdout.write(json.dumps({"what": what, **values}) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    Stranger(**json.loads(sys.argv[1])).run()
