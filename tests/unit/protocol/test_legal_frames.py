"""What a node does with each frame in each state of a link is what the table in SPEC.md, section 4, says."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.unit.protocol.builders import event, make_record, node_id, reply, request
from tests.unit.protocol.vectors import kind_name
from zmqagents.errors import WireCode
from zmqagents.protocol.effects import MessageRejected, PeerRefused
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import Delta, decode_envelope, encode_envelope, encode_gossip
from zmqagents.protocol.wire.records import encode_record

SPEC = Path(__file__).parents[3] / "zmqagents" / "protocol" / "SPEC.md"
OWN, PEER, OTHER = node_id("own"), node_id("peer"), node_id("other")
RECORD = encode_record(make_record("peer"))
STATES = ("stranger", "known", "IDLE", "HANDSHAKING", "UP")
FRAMES: list[Any] = [
    f.Hello(1, 1, "default", 0, RECORD),
    f.Welcome(1, "default", 0, RECORD),
    f.Ack(False),
    f.Ping(1, 0),
    f.Pong(1),
    f.Bye(WireCode.TOO_LARGE, ""),
    f.SyncPull(1, []),
    f.SyncPush(0, True, [], b"\x90"),
    f.Probe(1, OTHER),
    f.Probed(1, OTHER, False),
    f.Attach(1, 1, "default", 1),
    f.Roster(1, True, True, [], []),
    f.Listen(True, [], []),
    f.Seek(OTHER, PEER),
    f.SegmentAck(0, 0),
    request(1),
    reply(1),
    f.Error(1, 1, "", "", b""),
    f.Cancel(1),
    event("e"),
    f.EventDone([1]),
    f.Agent(1, 1, "worker/a", None, b""),
    f.Census(1, "worker", bytes(8)),
    f.Claim(0, True, []),
    f.Rival("worker/a", OTHER),
    f.Yield("worker/a"),
    f.Disclaim("worker/a"),
    f.Moved("worker/a", OTHER),
    f.Large(2_000_000, reply(1)),
    f.Piece(1, bytes(65_536)),
    f.AnswerPart(1, "str", "application/json", b'"word"'),
    f.Credit(1, 16_384),
    f.EventQuery("worker/a", f.Stamp(OWN, b"", 1, b"")),
    f.EventSettled("worker/a", f.Stamp(PEER, b"", 1, b"")),
    f.IdleQuery(1),
    f.IdleReport(1, 1, [], [], True),
    f.Segment(0, 3, b"\x92\x13\x01"),
]


class Wire:
    """A node whose link with ``peer`` is in a given state."""

    def __init__(self, state: str) -> None:
        self.node = Node(make_record("own", types=["worker"]), now_s=100.0)
        self.taken: list[object] = []
        if state == "known":
            self.node.receive_gossip(encode_gossip(Delta(OTHER, [RECORD])), 100.0)
        elif state != "stranger":
            self.say(f.Hello(1, 1, "default", 0, RECORD))
            self.hear()
        if state in ("IDLE", "HANDSHAKING"):
            self.say(f.Bye(WireCode.TOO_LARGE, ""))
        if state == "HANDSHAKING":
            self.node.tick(101.0)
        self.hear()
        self.node.take_effects()
        self._watch()

    def _watch(self) -> None:
        """Note which frames reach their handlers."""
        receiving = self.node._receiving
        for table in (receiving._link_handlers, receiving._membership_handlers):
            for kind, handler in table.items():
                table[kind] = self._noting(handler)
        receiving._traffic.receive = self._noting(receiving._traffic.receive)  # type: ignore[method-assign]

    def _noting(self, handler: Any) -> Any:
        def handle(*arguments: Any) -> None:
            self.taken.append(arguments)
            handler(*arguments)

        return handle

    def say(self, frame: Any) -> None:
        peer = self.node._state.peers.get(PEER)
        session = peer.link.session if peer is not None and peer.link.up else 0
        first = int(isinstance(frame, f.DataFrame))
        envelope = f.Envelope(PEER, OWN, 1, first, session, 0, [frame])
        self.node.receive(PEER, encode_envelope(envelope), 100.0)

    def hear(self) -> list[object]:
        return [frame for _, parts in self.node.transmit(100.0) for frame in decode_envelope(parts).frames]


def fate(frame: Any, state: str) -> str:
    """What happens to the frame."""
    wire = Wire(state)
    wire.say(frame)
    codes = [effect.code for effect in wire.node.take_effects() if isinstance(effect, MessageRejected | PeerRefused)]
    if WireCode.ILLEGAL_NOW in codes:
        return "illegal"
    return "accepted" if wire.taken else "dropped"


def rules() -> dict[str, list[str]]:
    """The table: by the name of a frame, or "data frames", what happens to it in each of the states."""
    text = SPEC.read_text(encoding="utf-8")
    table = text[text.index("| frames | sender unidentified |") :].partition("\n\n")[0]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()[2:]]
    return {name: fates for names, *fates in rows for name in names.split(", ")}


@pytest.mark.parametrize("frame", FRAMES, ids=lambda frame: kind_name(type(frame)))
def test_frame_is_accepted_or_refused_according_to_the_table(frame: Any) -> None:
    name = "data frames" if isinstance(frame, f.DataFrame) else kind_name(type(frame))
    stranger, known, greeting, up = rules()[name]
    assert [fate(frame, state) for state in STATES] == [stranger, known, greeting, greeting, up]


def test_every_frame_is_tried() -> None:
    assert {type(frame) for frame in FRAMES} == set(f.KINDS)
