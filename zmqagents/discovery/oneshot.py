"""The one-shot query of RFC 6762 section 5.1, which is answered at once.

Normal browsing is too slow for a program that waits for it. The first query is delayed by 20 to 120 ms, and the answer
as well (sections 5.2 and 6). What was multicast within the last second is not repeated before that second is over
(section 6), and two hosts that ask within a second get one answer (section 7.3). A process that starts half a second
after another would find it after more than a second.

A query from a port other than 5353 is answered by unicast to that port, without these delays (section 6.7). This also
works if several processes of a host share port 5353. Unicast answers to that port reach only one of them, chosen by the
kernel, so a browser must not ask for them (section 15.1).

A firewall may drop the answers, as they come from another address than the query was sent to. Then multicast answers
show the same peers a second or two later.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable

from zmqagents._logging import Log
from zmqagents.discovery.interfaces import MDNS_PORT, LocalAddress, bind_for_multicast, group_address

logger = Log(__name__)

MAX_ANSWER_BYTES = 9000  # RFC 6762 section 17: the largest mDNS packet, including headers

OnAnswer = Callable[[bytes], None]
"""A callback for each answer; it must not raise."""


async def ask(query: bytes, local: LocalAddress, on_answer: OnAnswer) -> asyncio.DatagramTransport:
    """Multicast ``query`` from the address. ``on_answer`` gets answers until the transport closes. Raises OSError."""
    sock = socket.socket(socket.AF_INET6 if local.is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        sock.settimeout(0)
        bind_for_multicast(sock, local)
        sock.sendto(query, group_address(local))
        loop = asyncio.get_running_loop()
        transport, _protocol = await loop.create_datagram_endpoint(lambda: _Answers(local, on_answer), sock=sock)
    except BaseException:
        sock.close()
        raise
    return transport


class _Answers(asyncio.DatagramProtocol):
    def __init__(self, local: LocalAddress, on_answer: OnAnswer) -> None:
        self._local = local
        self._on_answer = on_answer

    def datagram_received(self, data: bytes, addr: tuple[object, ...]) -> None:
        # RFC 6762 section 6: answers come from port 5353, and others are ignored
        if addr[1] == MDNS_PORT and len(data) <= MAX_ANSWER_BYTES:
            self._on_answer(data)

    def error_received(self, exc: Exception) -> None:
        logger.debug("mdns-query-failed", "mDNS question from %s: %s", self._local.address, exc)
