"""The tester's socket, the legal encodings of an envelope, and the record of the exchange (SPEC.md sections 1 to 3)."""

from __future__ import annotations

import re
import time
from typing import Any

import msgspec
import zmq
from zmq.utils import z85

from zmqagents.errors import RemoteProtocolError
from zmqagents.keys import curve_secret
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import GOSSIP_PREFIX, INLINE_BYTES, decode_envelope

TESTER = b"\xfftester\x00tester\x80\x01"  # no valid text, which a binding might take it for
PART_BYTES = 262_144
FORMS = ("usual", "in parts", "extended")
"""How an envelope is encoded: also with the smallest payloads in parts, or with the fields of a later version."""

_SHOWN_BYTES = 24


class ViolationError(Exception):
    """The member has broken a rule."""

    def __init__(self, section: str, text: str) -> None:
        super().__init__(f"SPEC.md section {section}: {text}")


def require(condition: object, section: str, text: str) -> None:
    """Raise ViolationError unless the condition holds."""
    if not condition:
        raise ViolationError(section, text)


class Wire:
    """A ROUTER on loopback for the member to dial, or a DEALER to a forwarder."""

    def __init__(self, context: zmq.Context[Any], cluster: str, key: str | None, forwarder: str | None) -> None:
        self.is_forwarded = forwarder is not None
        self.exchange: list[str] = []
        """A line for each step, and for each frame that was sent or received."""
        self._begun_s = time.monotonic()
        self._socket = context.socket(zmq.DEALER if forwarder else zmq.ROUTER)
        self._socket.routing_id = TESTER
        self._socket.linger = 0
        self._socket.hwm = 0
        if key is not None:
            self._encrypt(z85.encode(curve_secret(key, cluster)))
        if forwarder:
            self._socket.connect(forwarder)
        else:
            self._socket.bind("tcp://127.0.0.1:*")
        self.endpoint: str = self._socket.last_endpoint.decode()

    def _encrypt(self, secret: bytes) -> None:
        self._socket.curve_secretkey = secret
        if self.is_forwarded:
            self._socket.curve_publickey = self._socket.curve_serverkey = zmq.curve_public(secret)
        else:
            self._socket.curve_server = True

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def note(self, text: str) -> None:
        """Add a line to the exchange."""
        self.exchange.append(f"{time.monotonic() - self._begun_s:8.3f}  {text}")

    def send(self, envelope: f.Envelope, form: str = "usual") -> None:
        """Send an envelope in one of the FORMS."""
        self._record("tester", envelope, "" if form == "usual" else f"  [{form}]")
        address = [] if self.is_forwarded else [envelope.destination]
        self._socket.send_multipart(address + _encode(envelope, form))

    def receive(self, wait_ms: int) -> f.Envelope | None:
        """Return the member's next envelope, if one arrives in time."""
        while self._socket.poll(wait_ms):
            parts = self._socket.recv_multipart()
            routing_id = None if self.is_forwarded else parts.pop(0)
            require(parts[0] != GOSSIP_PREFIX, "6.3", "gossip on a link, without a LISTEN")
            try:
                envelope = decode_envelope(parts)
            except RemoteProtocolError as error:
                raise ViolationError("3", f"{error}, in the header {parts[0][:200].hex()}") from None
            if self.is_forwarded and isinstance(envelope.frames[0], f.Roster):
                continue
            self._record("member", envelope)
            require(routing_id in (None, envelope.source), "1", "the routing id is not the node id as raw bytes")
            require(all(len(part) <= PART_BYTES for part in parts[1:]), "3", f"a part of over {PART_BYTES:,} bytes")
            return envelope
        return None

    def _record(self, sender: str, envelope: f.Envelope, remark: str = "") -> None:
        head = f"{sender}  session {envelope.session}  ack {envelope.ack_session}:{envelope.ack}"
        for number, frame in enumerate(envelope.frames, envelope.first):
            numbered = f"#{number} " if envelope.first else ""
            self.note(f"{head}  {numbered}{shown(frame)}{remark}")
            head = " " * len(head)


def _encode(envelope: f.Envelope, form: str) -> list[bytes]:
    header = msgspec.to_builtins(envelope, builtin_types=[bytes])
    parts: list[bytes] = []
    for frame, fields in zip(envelope.frames, header[-1], strict=True):
        payload = getattr(frame, "payload", b"")
        if len(payload) > (0 if form == "in parts" else INLINE_BYTES):
            size = min(PART_BYTES, len(payload) // 3 + 1) if form == "in parts" else PART_BYTES
            chunks = split(payload, size)
            fields[1 + frame.__struct_fields__.index("payload")] = len(chunks) if len(chunks) > 1 else None
            parts += chunks
        if form == "extended":
            fields.append({"later": [1.5]})
    if form == "extended":
        header.append("later")
    return [msgspec.msgpack.encode(header), *parts]


def split(payload: bytes, size: int) -> list[bytes]:
    """Cut a payload into chunks of that size."""
    return [payload[start : start + size] for start in range(0, len(payload), size)]


def shown(value: object) -> str:
    """Return a frame by its name in SPEC.md, with the fields that are neither nil nor 0."""
    if isinstance(value, f.WireStruct):
        name = re.sub(r"\B([A-Z])", r"_\1", type(value).__name__).upper()
        fields = msgspec.structs.asdict(value)
        given = [f"{key}={shown(one)}" for key, one in fields.items() if one or (key, one) == ("timeout_ms", 0)]
        return f"{name}({', '.join(given)})"
    if isinstance(value, bytes) and len(value) > _SHOWN_BYTES:
        start = value[:_SHOWN_BYTES]
        return f"{start!r}... {len(value):,} bytes" if start.isascii() else f"{len(value):,} bytes"
    return f"{value!r:.200}"
