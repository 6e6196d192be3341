"""ZMTP 3 over plain sockets, for peers that do what libzmq never would."""

from __future__ import annotations

import socket

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0")


def framed(body: bytes, flags: int = 0) -> bytes:
    """As ZMTP 3 has it: flags, length, body."""
    return bytes([flags, len(body)]) + body


def ready(**properties: bytes) -> bytes:
    """The command that ends a handshake."""
    pairs = ((name.replace("_", "-").encode(), value) for name, value in properties.items())
    return framed(
        b"\x05READY"
        + b"".join(bytes([len(name)]) + name + len(value).to_bytes(4, "big") + value for name, value in pairs),
        flags=4,
    )


def accepted(connection: socket.socket) -> str:
    """The type of the socket that has connected; it is answered as by what it looks for."""
    connection.sendall(GREETING)
    heard = b""
    while b"Socket-Type" not in heard:
        heard += connection.recv(4_096)
    kind, answer = ("SUB", b"PUB") if b"SUB" in heard else ("DEALER", b"ROUTER")
    connection.sendall(ready(Socket_Type=answer))
    return kind
