"""The CURVE keys of sockets (SPEC.md section 11).

All nodes of a cluster share one key pair. CURVE clients have to know the server's public key; that alone admits nobody,
so both ends use the same pair, and ``admission.py`` accepts no other. While keys are being replaced, there are two
pairs. A bound socket can have only one, the first. A dialling socket tries the first, and if that is refused, the
other.
"""

from __future__ import annotations

import zmq
from zmq.utils import z85

from zmqagents.transport.base import TransportOptions

OVERHEAD_BYTES = 33
"""What CURVE adds to each part: a command name (8), a short nonce (8), a tag (16) and flags (1); ZMTP 3.1 CurveZMQ."""

# Any name will do: without one, libzmq doesn't ask who may connect.
_DOMAIN = b"zmqagents"


class KeyPair:
    """A key pair as libzmq needs it, in Z85. Its ``repr`` shows nothing."""

    __slots__ = ("public", "secret")

    def __init__(self, secret: bytes) -> None:
        """Derive the pair from a ``secret`` of 32 bytes."""
        self.secret = z85.encode(secret)
        self.public = zmq.curve_public(self.secret)

    @property
    def public_bytes(self) -> bytes:
        """The public key, as ZAP requests contain it."""
        return z85.decode(self.public)


def key_pairs(options: TransportOptions) -> tuple[KeyPair, ...]:
    """Return the pair to bind with, then the others that are accepted; empty for plain connections."""
    return tuple(KeyPair(secret) for secret in options.curve_secrets)


def secure_bound(socket: zmq.Socket[bytes], pair: KeyPair) -> None:
    """Make the socket accept only connections that ``admission.py`` allows; if that doesn't run, none."""
    socket.set(zmq.CURVE_SERVER, 1)
    socket.set(zmq.CURVE_PUBLICKEY, pair.public)
    socket.set(zmq.CURVE_SECRETKEY, pair.secret)
    socket.set(zmq.ZAP_DOMAIN, _DOMAIN)
    socket.set(zmq.ZAP_ENFORCE_DOMAIN, 1)


def secure_dialled(socket: zmq.Socket[bytes], pair: KeyPair) -> None:
    """Use this pair for the next connect. Existing connections keep theirs."""
    socket.set(zmq.CURVE_SERVER, 0)
    socket.set(zmq.CURVE_SERVERKEY, pair.public)
    socket.set(zmq.CURVE_PUBLICKEY, pair.public)
    socket.set(zmq.CURVE_SECRETKEY, pair.secret)
