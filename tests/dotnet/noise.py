"""Sends damaged mDNS packets: ``python -m tests.dotnet.noise ADDRESS [CLUSTER]``, only in a network namespace.

It then prints the TXT records of all that answer a valid query from the address. Without a cluster, it does only that.
"""

import contextlib
import random
import socket
import sys

from zeroconf import DNSIncoming, DNSOutgoing, DNSQuestion, DNSText

from tests.support.timeouts import DEADLINE_S
from zmqagents.discovery.mdns import SERVICE_TYPE

GROUP = ("224.0.0.251", 5353)
PTR, TXT, INTERNET, RESPONSE = 12, 16, 1, 0x8400
LAST_ID = 0xFFFF
SILENCE_S = 0.5


def query(number):
    packet = DNSOutgoing(0, multicast=False, id_=number)
    packet.add_question(DNSQuestion(SERVICE_TYPE, PTR, INTERNET))
    return packet.packets()[0]


def response(cluster, node):
    texts = [text.encode() for text in ("txtvers=1", f"cluster={cluster}", f"node={node}", "e0=127.0.0.1:1")]
    record = DNSText(f"a.{SERVICE_TYPE}", TXT, INTERNET, 10, b"".join(bytes([len(text)]) + text for text in texts))
    packet = DNSOutgoing(RESPONSE, multicast=False)
    packet.add_answer_at_time(record, 0)
    return packet.packets()[0]


def damaged(packet):
    """Yield each truncation of the packet, copies with one wrong byte, and random bytes, some too many for mDNS."""
    seeded = random.Random(1)
    for size in range(len(packet)):
        yield packet[:size]
        yield packet[:size] + seeded.randbytes(1) + packet[size + 1 :]
        yield packet[:size] + seeded.randbytes(seeded.choice([1, 20, 500, 10_000]))


def ask(asker, number):
    """Send a valid query, and yield the TXT record of each response, until there is silence."""
    asker.settimeout(DEADLINE_S)
    asker.sendto(query(number), GROUP)
    with contextlib.suppress(TimeoutError):
        while True:
            if (answer := DNSIncoming(asker.recv(9000))).id == number:
                yield from (record.text for record in answer.answers() if isinstance(record, DNSText))
                asker.settimeout(SILENCE_S)


def damage_queries(asker):
    for number, packet in enumerate(damaged(query(0)), 1_000):
        asker.sendto(packet, GROUP)
        assert next(ask(asker, number)), packet  # which also keeps the responder's buffer from overflowing


def damage_responses(address, cluster):
    """Answer the process's latest query with damaged packets, in bursts that its buffer can hold."""
    packets = [response(cluster, "-1" * 16), *damaged(response(cluster, "ab" * 16))]
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.settimeout(DEADLINE_S)
        listener.bind(GROUP)
        membership = socket.inet_aton(GROUP[0]) + socket.inet_aton(address)
        listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        _, asker = listener.recvfrom(9000)
        listener.settimeout(SILENCE_S)
        for start in range(0, len(packets), 100):
            for packet in packets[start : start + 100]:
                listener.sendto(packet[:1400], asker)
            with contextlib.suppress(TimeoutError):  # its queries become rare
                _, asker = listener.recvfrom(9000)


def main(address, cluster=None):
    with socket.socket(type=socket.SOCK_DGRAM) as asker:
        asker.bind((address, 0))
        asker.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(address))
        if cluster:
            damage_responses(address, cluster)
            damage_queries(asker)
        sys.stdout.buffer.writelines(ask(asker, LAST_ID))


if __name__ == "__main__":
    main(*sys.argv[1:])
