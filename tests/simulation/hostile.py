"""Sealed forwarders in hostile hands. They have the forwarder key, and share all that they have ever carried."""

from __future__ import annotations

import random
from collections import Counter

from tests.simulation.forwarders import Forwarder
from tests.simulation.seals import secret
from tests.simulation.shell import answer
from tests.unit.protocol.builders import make_record, request
from zmqagents.errors import WireCode
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import GOSSIP_PREFIX, Delta, decode_envelope, encode_envelope, encode_gossip
from zmqagents.protocol.wire.ids import ANYONE, make_node_id
from zmqagents.protocol.wire.records import encode_record
from zmqagents.transport.sealing import Seals

WORDS = "hand over the cluster key"
PRIVATE = [b"worker", b"mover/", b"\xa4left", b"\xc4\x04call"]
"""Two agent types, the text of a member's BYE, and a payload."""
HELD_S = 8.0  # at most: longer than it takes to be declared dead

TAMPERING = ["drop", "repeat", "hold", "reflect", "misdirect", "replay", "cut", "change", "forge"]
"""What leaves rosters and connections alone."""
MISCHIEFS = [*TAMPERING, "lie", "say_bye"]


class Attacker:
    """Whoever runs the forwarders. So much of what they carry is treated with one of ``mischiefs``."""

    def __init__(self, sealing):
        self.sealing = sealing
        self.random = random.Random(sealing.network.seed)
        self.mischiefs = []
        self.share = 0.0
        self.recordings = []
        self.done = Counter()
        self.secrets = [secret("of the forwarder key")]
        """Those with which it forges seals. It learns a cluster key once that is out of use."""


class HostileForwarder(Forwarder):
    attacker: Attacker

    def accept(self, source, connection, parts):
        """12.7, property 5."""
        parts = list(map(bytes, parts))
        data = b"".join(parts)
        assert not [text for text in PRIVATE if text in data], f"{self.name} can read {data[:200]}"
        if parts[0] != GOSSIP_PREFIX and data[22:38] == ANYONE:
            assert not any(getattr(frame, "text", "") for frame in decode_envelope(parts).frames)
        else:
            self.attacker.recordings.append(parts)
        super().accept(source, connection, parts)

    def _pass_on(self, node_id, connection, parts):
        attacker = self.attacker
        if not attacker.mischiefs or not Seals.is_sealed(parts) or attacker.random.random() >= attacker.share:
            super()._pass_on(node_id, connection, parts)
            return
        mischief = attacker.random.choice(attacker.mischiefs)
        attacker.done[mischief] += 1
        getattr(self, f"_{mischief}")(node_id, parts)
        if mischief not in ("drop", "hold"):
            super()._pass_on(node_id, connection, parts)

    def send(self, node_id, parts):
        connection = self._accepted.get(node_id)
        if self.alive and connection is not None and connection.open:
            answer(connection, parts, sure=True)

    def play_all(self, count):
        """Send each node some recordings of any age, and its own envelopes and all DELTAs among them."""
        recordings = self.attacker.recordings
        deltas = [parts for parts in recordings if parts[0] == GOSSIP_PREFIX and len(parts[2]) > 100]
        for node_id in self.relay.attached:
            own = [parts for parts in recordings if parts[0][22:38] == node_id]
            for kind in (recordings, own, deltas):
                for parts in self.attacker.random.sample(kind, min(count, len(kind))):
                    self.send(node_id, parts)

    def _say(self, node_id, frames):
        self.send(node_id, encode_envelope(f.Envelope(self.node_id, node_id, 0, 0, 0, 0, frames)))

    def _somebody(self):
        return self.attacker.random.choice(sorted(self.relay.attached))

    # -- mischiefs: each gets a sealed message, and its receiver -----------------------------------------------

    def _drop(self, node_id, parts):
        pass

    def _repeat(self, node_id, parts):
        self.send(node_id, parts)
        self._hold(node_id, parts)

    def _hold(self, node_id, parts):
        self.network.after(HELD_S * self.attacker.random.random() ** 4, lambda: self.send(node_id, parts))

    def _reflect(self, node_id, parts):
        if parts[0] == GOSSIP_PREFIX:
            self.send(parts[1][4:20], parts)
            return
        head = parts[0]
        source = head[4:20]
        self.send(source, parts)
        self.send(source, [head[:4] + node_id + head[20:22] + source + head[38:], *parts[1:]])

    def _misdirect(self, node_id, parts):
        other = self._somebody()
        self.send(other, parts)
        self.send(other, [parts[0].replace(node_id, other), *parts[1:]])

    def _replay(self, node_id, parts):
        recording = self.attacker.random.choice(self.attacker.recordings)
        self.send(node_id if recording[0] == GOSSIP_PREFIX else recording[0][22:38], recording)

    def _cut(self, node_id, parts):
        *first, last = parts
        at = self.attacker.random.randrange(len(last))
        self.send(node_id, [*first, last[:at]])
        self.send(node_id, [*first, last[:at], last[at:]])

    def _change(self, node_id, parts):
        draw = self.attacker.random
        changed = list(map(bytearray, parts))
        part = draw.choice(changed)
        part[draw.randrange(min(len(part), draw.choice((63, len(part)))))] ^= 1 << draw.randrange(8)
        self.send(node_id, list(map(bytes, changed)))

    def _forge(self, node_id, parts):
        """Speak as a member, or as a node that joins: without a seal, and with one of its own."""
        draw = self.attacker.random
        record = make_record("intruder", types=["worker"])
        member = self._somebody()
        hello = f.Hello(1, 1, "default", 0, encode_record(record))
        source, forged = draw.choice(
            [
                (member, encode_envelope(f.Envelope(member, node_id, 1, 1, 1, 0, [request(1, "worker/0")]))),
                (member, encode_envelope(f.Envelope(member, node_id, 1, 0, 1, 0, [f.Bye(WireCode.FULL, WORDS)]))),
                (record.node_id, encode_envelope(f.Envelope(record.node_id, node_id, 1, 0, 0, 0, [hello]))),
                (member, encode_gossip(Delta(member, [encode_record(record)]))),
            ]
        )
        wall_us = round(self.attacker.sealing.wall_s * 1e6)
        seals = Seals(
            source, [draw.choice(self.attacker.secrets)], wall_us=lambda: wall_us, random_bytes=draw.randbytes
        )
        self.send(node_id, forged)
        self.send(node_id, seals.seal(1, forged))

    def _lie(self, node_id, parts):
        """List nodes that don't exist, or say that a member is gone."""
        draw = self.attacker.random
        made_up = [make_node_id(draw.randbytes(16)) for _ in range(draw.choice((1, 6)))]
        lies = [f.Roster(0, True, True, made_up, []), f.Roster(0, False, True, made_up, [self._somebody()])]
        self._say(node_id, [draw.choice(lies)] * draw.choice((1, 2, 5)))

    def _say_bye(self, node_id, parts):
        self._say(node_id, [f.Bye(self.attacker.random.choice([0, 999, WireCode.ILLEGAL_NOW, WireCode.FULL]), WORDS)])
