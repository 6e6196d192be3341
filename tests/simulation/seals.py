"""Seals in the simulation's shell. Each one is checked as it opens, against what its sender has sealed."""

from __future__ import annotations

import random
from collections import Counter
from typing import NamedTuple

from tests.simulation.clocks import WALL_EPOCH_S
from zmqagents.errors import RemoteProtocolError
from zmqagents.keys import hkdf_sha256
from zmqagents.protocol.wire.codec import GOSSIP_PREFIX
from zmqagents.transport import stamps
from zmqagents.transport.sealed_paths import SealedPaths
from zmqagents.transport.sealing import Seals

MAX_AGE_S = 300.001  # stamps within one microsecond count up


def secret(number):
    return hkdf_sha256(b"simulation", salt=b"", info=str(number).encode())


def nonce_of(parts):
    if parts[0] == GOSSIP_PREFIX:
        return b"".join(parts[1:])[33:45]
    return b"".join(parts)[51:63]


def is_heartbeat(parts):
    return parts[0] == GOSSIP_PREFIX and len(parts) == 2


class Original(NamedTuple):
    """A message as it was sealed."""

    sender: Sealer
    parts: list[bytes]
    at_s: float
    wall_s: float
    offset_s: float
    """How far its sender's clock was off."""


class Sealing:
    """What all sealing processes of a network share."""

    def __init__(self, network):
        self.network = network
        self.secrets = [secret(0)]
        """Those of the processes that start next."""
        self.plain = set()
        """The endpoints of forwarders that are not sealed."""
        self.skipped_s = 0.0
        """How far all wall clocks have jumped, which ages recordings at no cost."""
        self.expects_refusals = False
        self.originals = {}
        """By nonce."""
        self.seen = Counter()
        self.refusal_texts = set()
        self.random = random.Random(network.seed)  # its own, so that a seed has the same faults without seals

    @property
    def wall_s(self):
        return WALL_EPOCH_S + self.network.now_s + self.skipped_s

    def sealer_of(self, shell):
        return Sealer(self, shell)


class Sealer(Seals):
    """The seals of one process. It also stands in for the node, to see what ``SealedPaths`` passes on."""

    def __init__(self, sealing, shell):
        super().__init__(shell.node_id, sealing.secrets, wall_us=self.wall_us, random_bytes=sealing.random.randbytes)
        self.sealing = sealing
        self.shell = shell
        self.paths = SealedPaths(self)
        self.was_set_back = False
        self._opened = set()
        self._last_opened = None

    def wall_us(self):
        return round((self.sealing.wall_s + self.shell.clock.wall_offset_s) * 1e6)

    def dialled(self, path, endpoint):
        if endpoint not in self.sealing.plain:
            self.paths.endpoints[path] = endpoint

    def set_back(self, seconds):
        """Return the clock and the stamp to a snapshot."""
        self.was_set_back = True
        self.shell.clock.wall_offset_s -= seconds
        self._stamp = self.wall_us()

    def seal(self, path, parts):
        sealed = super().seal(path, parts)
        if sealed is not parts:
            now_s, offset_s = self.sealing.network.now_s, self.shell.clock.wall_offset_s
            original = Original(self, list(map(bytes, parts)), now_s, self.sealing.wall_s, offset_s)
            assert self.sealing.originals.setdefault(nonce_of(sealed), original) is original, "a nonce is used twice"
        return sealed

    def arrived(self, path, parts):
        try:
            self.paths.receive(self, path, parts, self.shell.now_s)
        except RemoteProtocolError as error:
            if not self.sealing.expects_refusals:
                raise
            self.sealing.seen[f"refused: {error.code.name}"] += 1
            self.sealing.refusal_texts.add(error.text)

    def open(self, parts):
        opened = self._last_opened = super().open(parts)
        if opened is None:
            self.sealing.seen["dropped"] += 1
        else:
            self.sealing.seen["opened"] += 1
            self._check(nonce_of(parts), opened)
        return opened

    def _check(self, nonce, opened):
        """12.7, properties 3 and 4."""
        name = self.shell.name
        original = self.sealing.originals.get(nonce)
        assert original is not None, f"{name} opens what no member has sealed"
        assert opened == original.parts, f"{name} opens something else than was sealed"
        assert original.sender is not self, f"{name} opens its own message"
        ahead_s = max(original.offset_s, original.sender.shell.clock.wall_offset_s, 0.0)
        own_offset_s = self.shell.clock.wall_offset_s - ahead_s
        assert self.sealing.wall_s + own_offset_s - original.wall_s <= MAX_AGE_S, f"{name} opens an old recording"
        if is_heartbeat(opened):
            return
        is_older = original.at_s < self.shell.started_s
        assert not is_older or original.sender.was_set_back, f"{name} opens what was sealed before its start"
        if opened[0] != GOSSIP_PREFIX:
            assert opened[0][22:38] == self.shell.node_id, f"{name} opens an envelope for another node"
        if self.remembers_all and not self.was_set_back:
            assert nonce not in self._opened, f"{name} opens a message twice"
        self._opened.add(nonce)

    @property
    def remembers_all(self):
        return len(self.sealing.network.names) < stamps.MAX_SENDERS

    # -- what SealedPaths calls --------------------------------------------------------------------------------

    def receive(self, path, parts, now_s):
        assert parts is self._last_opened, f"{self.shell.name} takes a message that it has not opened"
        self.sealing.network.tap(parts)
        self.shell.node.receive(path, parts, now_s)

    def seal_was_stale(self, node_id, now_s):
        self.shell.node.seal_was_stale(node_id, now_s)

    def receive_from_forwarder(self, path, parts, now_s):
        self.shell.node.receive_from_forwarder(path, parts, now_s)
