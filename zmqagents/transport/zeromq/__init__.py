"""The transport over ZeroMQ: the only package that imports zmq.

**What it does.** It implements ``transport/base.py``. All socket options are set explicitly (``options.py``), and
nothing blocks the event loop, except for a brief wait for the I/O thread when a connection is closed
(``monitor.py``). It has two threads of its own: one admits connections, the other shuts the context down.

**How.** It uses plain pyzmq sockets, driven by their file descriptors (``reading.py``). Any call on a socket may
consume the signal of its descriptor. So a wake-up reads until nothing is left, and after every other call, ``EVENTS``
is checked in the next turn of the event loop. A wake-up works for a few milliseconds at most, and continues in the next
turn, so that a flood does not starve timers and other peers.

**Connections** are watched by socket monitors (``dialling.py``). Only a complete ZMTP handshake proves that a peer is
alive, because the kernel also accepts TCP connections for a stopped process. The monitor can't tell whether nobody
listens at an endpoint or the network is down, so a TCP connect of our own finds out (``refusal.py``).

**Keys.** With a cluster key, all sockets encrypt (CURVE, ``curve.py``), and ``admission.py`` accepts only those who
have it.

**Rejected.** ``zmq.asyncio``: it needs two futures and several callbacks per message. Zero-copy sends: below about 1
MiB they are slower than copying (64 KiB: 40 us instead of 9), and the first one starts a pyzmq thread that stays until
the process ends. ``recv`` with copying and ``RCVMORE``: asking for the option costs more than the frame object that
knows it. Host names: libzmq resolves them in its I/O thread, which answers no heartbeats meanwhile.

**Known limits of libzmq.** Send queues are limited in messages, not in bytes. Receive queues can't be limited safely
(``monitor.py``), and an endless message is buffered until its connection ends. A part that takes longer to arrive than
the heartbeat timeout breaks its connection, because the PONG is queued behind it.
If a peer is dialled twice, its ROUTER responds on the newer connection, and messages on the older one are lost until
that one closes. So a peer is dialled on one path at a time.
"""

from __future__ import annotations

from zmqagents.transport.zeromq.transport import ZeroMqTransport

__all__ = ["ZeroMqTransport"]
