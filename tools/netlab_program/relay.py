"""The process that makes a cable poor: it delays, loses and holds the frames between two TAP devices.

It stands in for netem, which many kernels lack and which can't pause. A TAP device offers no offloads, so the kernel
hands over frames of the wire's size with finished checksums, and a lost frame is one TCP segment.

The relay runs in the namespace of a lab's bridges, and takes commands on an abstract socket, whose name exists only
there. It ends when that namespace is removed. This file runs as a script, and imports only the standard library.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import random
import select
import socket
import struct
import sys
import time
from collections import deque
from pathlib import Path

QUEUE_FRAMES = 10_000  # in each direction; further ones are dropped, as by a full router
MESSAGE_BYTES = 2_048  # more than a frame or a command

_LOOK_S = 1.0  # how soon the relay notices that its namespace is gone
_BATCH_FRAMES = 64  # read at once, so that a flood in one direction doesn't hold up the other
_NICENESS = -10  # a busy machine should not add delays of its own

_TUNSETIFF = 0x400454CA
_IFF_TAP = 0x0002
_IFF_NO_PI = 0x1000

_ARP = b"\x08\x06"
_IPV6 = b"\x86\xdd"
_ICMPV6 = b"\x3a"
_NEIGHBOUR_SOLICITATION = b"\x87"
_NEIGHBOUR_ADVERTISEMENT = b"\x88"


class Direction:
    """The frames on their way to one end of a cable. They keep their order."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._delay_s = 0.0
        self._loss = 0.0
        self._random = random.Random()
        self._held_until_s = 0.0
        self._dropped_until_s = 0.0
        self._frames: deque[tuple[float, bytes]] = deque()

    def degrade(self, *, round_trip_s: float, loss: float, seed: int) -> None:
        """Delay later frames by half of the round trip, and lose that share of them."""
        self._delay_s = round_trip_s / 2
        self._loss = loss
        self._random.seed(f"{seed} {self._name}")

    def pause(self, *, duration_s: float, drop: bool, now_s: float) -> None:
        """Deliver nothing for that long. The frames that are due meanwhile are dropped, or else delivered after it."""
        if drop:
            self._dropped_until_s = now_s + duration_s
        else:
            self._held_until_s = now_s + duration_s

    def put(self, frame: bytes, *, now_s: float) -> None:
        """Take a frame from the other end."""
        if self._random.random() >= self._loss and len(self._frames) < QUEUE_FRAMES:
            self._frames.append((now_s + self._delay_s, frame))

    def deadline_s(self) -> float:
        """When the next frame is due; infinity if there is none."""
        if not self._frames:
            return float("inf")
        return max(self._frames[0][0], self._held_until_s)

    def take(self, *, now_s: float) -> list[bytes]:
        """Return the frames to deliver now."""
        frames = []
        while (due_s := self.deadline_s()) <= now_s:
            _, frame = self._frames.popleft()
            if due_s >= self._dropped_until_s:
                frames.append(frame)
        return frames


def resolves_address(frame: bytes) -> bool:
    """Whether an Ethernet frame is ARP, or its counterpart in IPv6.

    These pass at once. A real poor link lies beyond the next hop, so it never makes a neighbour unreachable.
    """
    if frame[12:14] == _IPV6:
        return frame[20:21] == _ICMPV6 and frame[54:55] in (_NEIGHBOUR_SOLICITATION, _NEIGHBOUR_ADVERTISEMENT)
    return frame[12:14] == _ARP


def devices_of(cable: str) -> tuple[str, str]:
    """The names of a relay's TAP devices: towards the node, and towards its network."""
    return f"{cable}-node", f"{cable}-net"


def address_of(cable: str) -> str:
    """Where the relay of that cable takes commands."""
    return f"\0relay-{cable}"


class Relay:
    """The two devices of one cable, and the socket for commands."""

    def __init__(self, cable: str) -> None:
        self._commands = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._commands.bind(address_of(cable))
        node, network = map(_open_tap, devices_of(cable))
        self._opposite = {node: network, network: node}
        self._towards = {node: Direction("down"), network: Direction("up")}

    def serve(self, namespace: Path) -> None:
        """Relay for as long as the namespace has its name."""
        while namespace.exists():
            deadline_s = min(direction.deadline_s() for direction in self._towards.values())
            wait_s = min(max(deadline_s - time.monotonic(), 0.0), _LOOK_S)
            ready, _, _ = select.select([self._commands.fileno(), *self._towards], [], [], wait_s)
            for device, direction in self._towards.items():
                for frame in direction.take(now_s=time.monotonic()):
                    _write(device, frame)
            for source in ready:
                if source in self._towards:
                    self._read(source)
                else:
                    self._obey()

    def _read(self, device: int) -> None:
        target = self._opposite[device]
        with contextlib.suppress(BlockingIOError):
            for _ in range(_BATCH_FRAMES):
                frame = os.read(device, MESSAGE_BYTES)
                if resolves_address(frame):
                    _write(target, frame)
                else:
                    self._towards[target].put(frame, now_s=time.monotonic())

    def _obey(self) -> None:
        message, sender = self._commands.recvfrom(MESSAGE_BYTES)
        command, arguments = json.loads(message)
        for direction in self._towards.values():
            if command == "pause":
                direction.pause(**arguments, now_s=time.monotonic())
            else:
                direction.degrade(**arguments)
        with contextlib.suppress(ConnectionRefusedError):  # the sender was interrupted
            self._commands.sendto(b"done", sender)


def _open_tap(name: str) -> int:
    """Create a TAP device, which exists until this process ends."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI))
    return device


def _write(device: int, frame: bytes) -> None:
    with contextlib.suppress(OSError):  # the device is not up yet
        os.write(device, frame)


def main(cable: str, namespace: str) -> None:
    """Exit once the devices exist, and leave a child that relays."""
    try:
        relay = Relay(cable)
    except OSError as error:
        sys.exit(f"the relay can't start: {error}")
    if os.fork():
        os._exit(0)
    os.setsid()
    nowhere = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1, 2):  # the starter reads the pipes to their end
        os.dup2(nowhere, stream)
    with contextlib.suppress(PermissionError):
        os.nice(_NICENESS)
    relay.serve(Path(namespace))


if __name__ == "__main__":
    main(*sys.argv[1:])
