"""The tester's end of the link (SPEC.md sections 4 to 6). It shares no logic with the library's links."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from tools.check_member_program.wire import PART_BYTES, TESTER, ViolationError, Wire, require, split
from zmqagents.errors import RemoteProtocolError
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import pack_records, unpack_records
from zmqagents.protocol.wire.ids import ANYONE
from zmqagents.protocol.wire.records import Phase, Record, decode_record, is_changes

JSON = "application/json"
WHOLE_BYTES = 1_310_720
MIN_PIECE_BYTES = 65_536
_AGAIN_S = 1.0


def _own_record(cluster: str) -> bytes:
    fields = {
        "node id": TESTER,
        "version": 1,
        "phase": Phase.ACTIVE,
        "instance id": "tester",
        "cluster": cluster,
        "endpoints": [],
        "gossip endpoints": [],
        "protocol": [1, 1],
        "types": {"tester": ["by_key", 100]},
        "pinned": [],
        "subscriptions": {"s": [0, "told", "tester"]},
        "readable": {"*": [JSON]},
        "load": 0,
        "largest payload": 0,
        "started": 1,
        "quiet": 1,
        "guest": 0,
        "features": ["a later feature"],
        "censuses": {},
        "a later field": "to be ignored",
    }
    return msgspec.msgpack.encode(list(fields.values()))


class Link:
    """Sends data only when told to, and checks every envelope that it reads."""

    def __init__(self, wire: Wire, cluster: str, timeout_s: float, watch: Callable[[], None]) -> None:
        self.wire = wire
        self._cluster = cluster
        self._timeout_s = timeout_s
        self._watch = watch  # raises if the member has exited
        self._record = _own_record(cluster)
        self._peer = ANYONE
        self._peer_record: Record | None = None
        self._session = 0
        self._peer_session = 0
        self._next_session()

    def _next_session(self) -> None:
        self._session += 1
        self._former_peer_session = self._peer_session
        self._peer_session = 0
        self._numbered: list[f.Frame] = []
        self._pieces: list[f.Piece] = []  # not numbered yet, so that other frames can come between them
        self._incomplete: dict[int, tuple[f.Large, bytearray]] = {}
        self._delivered = 0
        self._must_retransmit = False
        self.written = 0
        self.acked = 0
        self.loses_next_data = False
        self.inbox: deque[tuple[int, f.Frame]] = deque()
        """The member's whole data frames, with their numbers."""

    # -- waiting -----------------------------------------------------------------------------------------------

    def wait(self, condition: Callable[[], object], again: Callable[[], None] | None = None) -> bool:
        """Read until the condition holds, and call ``again`` each second. Returns False after the timeout."""
        again_s = time.monotonic()
        end_s = again_s + self._timeout_s
        while not condition():
            self._watch()
            if time.monotonic() > end_s:
                return False
            if again is not None and time.monotonic() >= again_s:
                again_s = time.monotonic() + _AGAIN_S
                again()
            self.read(20)
        return True

    def await_member(self) -> None:
        """Return once the member has joined, and hosts the probe."""
        if self.wire.is_forwarded:
            self.wire.send(f.Envelope(TESTER, ANYONE, 0, 0, 0, 0, [f.Attach(1, 1, self._cluster, 1)]))
        self.wait(lambda: self._why_not_joined() is None)
        violation = self._why_not_joined()
        if violation is not None:
            raise violation

    def _why_not_joined(self) -> ViolationError | None:
        if self._peer == ANYONE and self.wire.is_forwarded:
            return ViolationError("12.6", "nothing has arrived. Does the member attach, and greet the roster's nodes?")
        if self._peer == ANYONE:
            return ViolationError("6.5", "nothing has arrived. Does the member dial its seed, with the key, if any?")
        if self._peer_record is None:
            return ViolationError("6.5", "the member has sent no HELLO")
        if self._peer_record.phase is not Phase.ACTIVE:
            return ViolationError("6.5", "the member has sent no newer record of phase active")
        if "probe" not in self._peer_record.types:
            return ViolationError("6.1", "the member's record lacks the agent type probe")
        return None

    def reset(self) -> None:
        """Lose the link, and return once a new one is up."""
        self._next_session()
        is_up = self.wait(lambda: self._peer_session, again=self.greet)
        require(is_up, "4", "a HELLO of a newer session gets no greeting of a newer session")

    # -- sending -----------------------------------------------------------------------------------------------

    def greet(self) -> None:
        """Send HELLO, with a range of versions that reaches beyond today's."""
        self.control(f.Hello(1, 2, self._cluster, self._peer_session, self._record))

    def control(self, frame: f.ControlFrame) -> None:
        """Send a control frame."""
        self.wire.send(self._envelope(0, [frame]))

    def queue(self, frame: f.DataFrame) -> int:
        """Give a data frame its number, and return that. The pieces of a large one wait for ``queue_pieces``."""
        number = len(self._numbered) + 1
        if isinstance(frame, f.Request | f.Reply | f.Event) and len(frame.payload) > WHOLE_BYTES:
            self._pieces += [f.Piece(number, chunk) for chunk in split(bytes(frame.payload), PART_BYTES)]
            frame = f.Large(len(frame.payload), replace(frame, payload=b""))
        self._numbered.append(frame)
        return number

    def queue_pieces(self, count: int | None = None) -> None:
        """Number so many of the waiting pieces, or all."""
        self._numbered += self._pieces[:count]
        del self._pieces[:count]

    def drop_pieces(self, number: int) -> bool:
        """Drop the waiting pieces of a LARGE, and return whether it had any."""
        before = len(self._pieces)
        self._pieces = [piece for piece in self._pieces if piece.number != number]
        return len(self._pieces) < before

    def transmit(self, after: int, batch: int = 8, form: str = "usual") -> None:
        """Send the data frames whose numbers follow ``after``, ``batch`` to an envelope."""
        for start in range(after, len(self._numbered), batch):
            self.wire.send(self._envelope(start + 1, self._numbered[start : start + batch]), form)
        self.written = len(self._numbered)

    def flush(self) -> None:
        """Send all that waits, as on a good path."""
        self.queue_pieces()
        self.transmit(self.acked if self._must_retransmit else self.written)
        self._must_retransmit = False

    def _envelope(self, first: int, frames: list[f.Frame]) -> f.Envelope:
        return f.Envelope(TESTER, self._peer, self._session, first, self._peer_session, self._delivered, frames)

    # -- receiving ---------------------------------------------------------------------------------------------

    def read(self, wait_ms: int) -> None:
        """Wait so long for an envelope, and handle all that have arrived."""
        envelope = self.wire.receive(wait_ms)
        end_s = time.monotonic() + _AGAIN_S
        while envelope is not None:
            self._receive(envelope)
            if time.monotonic() > end_s:  # a member that never stops sending must not defeat the timeout
                return
            envelope = self.wire.receive(0)

    def _receive(self, envelope: f.Envelope) -> None:
        self._peer = envelope.source
        require(envelope.destination in (TESTER, ANYONE), "3", "the destination is not the tester's node id")
        if envelope.ack_session == self._session:
            require(envelope.ack <= self.written, "5", f"frame {envelope.ack} is acknowledged, but was never sent")
            self.acked = max(self.acked, envelope.ack)
        if envelope.first:
            self._receive_data(envelope)
            return
        for frame in envelope.frames:
            try:
                self._receive_control(envelope, frame)
            except RemoteProtocolError as error:
                raise ViolationError("6.1", f"an invalid record: {error}") from None

    def _receive_control(self, envelope: f.Envelope, frame: f.Frame) -> None:
        match frame:
            case f.Bye():
                raise ViolationError("9", f"BYE to a correct peer, with code {frame.code}: {frame.text}")
            case f.Hello() | f.Welcome():
                self._greeted(envelope.session, frame)
            case f.Ping() if envelope.destination == ANYONE:
                self.wire.send(f.Envelope(TESTER, self._peer, 0, 0, 0, 0, [f.Pong(frame.token)]))
            case f.Ping():
                self.control(f.Pong(frame.token))
            case f.Ack(gap=True):
                self._must_retransmit = True
            case f.SyncPull() if self._peer_session:
                self.control(f.SyncPush(frame.token, True, [], pack_records([self._record])))
            case f.SyncPush():
                for encoded in unpack_records(frame.payload):
                    self._learn(encoded)

    def _greeted(self, session: int, frame: f.Hello | f.Welcome) -> None:
        require(frame.cluster == self._cluster, "9", f"a greeting for the cluster {frame.cluster!r}")
        require(session, "9", "a greeting with session 0")
        self._learn(frame.payload)
        if frame.known_session not in (0, self._session) or session <= self._former_peer_session:
            return  # it was sent before the member learned of our reset
        require(self._peer_session in (0, session), "4", "the member has reset the link without cause")
        self._peer_session = session
        if isinstance(frame, f.Hello):
            self.control(f.Welcome(1, self._cluster, session, self._record))
            self._must_retransmit = True

    def _learn(self, encoded: bytes) -> None:
        if is_changes(encoded):
            return
        record = decode_record(encoded)
        known = self._peer_record
        if record.node_id == self._peer and (known is None or record.version > known.version):
            self._peer_record = record

    def _receive_data(self, envelope: f.Envelope) -> None:
        if (envelope.session, envelope.ack_session) != (self._peer_session, self._session):
            return
        if self.loses_next_data:
            self.loses_next_data = False
            self.wire.note("-- the path loses that envelope")
            self.control(f.Ack(gap=True))
            return
        for number, frame in enumerate(envelope.frames, envelope.first):
            if number == self._delivered + 1:
                self._delivered = number
                self._deliver(number, frame)
        self.control(f.Ack(gap=False))

    def _deliver(self, number: int, frame: f.Frame) -> None:
        if isinstance(frame, f.Large):
            self._incomplete[number] = frame, bytearray()
        elif isinstance(frame, f.Piece):
            self._add_piece(frame)
        else:
            require(len(getattr(frame, "payload", b"")) <= WHOLE_BYTES, "5.1", "a large payload is not fragmented")
            self.inbox.append((number, frame))

    def _add_piece(self, piece: f.Piece) -> None:
        require(piece.number in self._incomplete, "5.1", "a PIECE matches no LARGE")
        large, payload = self._incomplete[piece.number]
        payload += piece.payload
        require(len(payload) <= large.size_bytes, "5.1", "a PIECE exceeds the remainder")
        if len(payload) < large.size_bytes:
            require(len(piece.payload) >= MIN_PIECE_BYTES, "5.1", "a PIECE is too small")
            return
        del self._incomplete[piece.number]
        self.inbox.append((piece.number, replace(large.frame, payload=bytes(payload))))
