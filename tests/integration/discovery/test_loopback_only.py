"""A process that listens on loopback names no outside address to the system, not even to look up a route."""

from __future__ import annotations

import errno
import ipaddress
import socket

import pytest

from tests.support.clusters import new_name
from zmqagents import ZmqAgentRuntime
from zmqagents.cli import doctor
from zmqagents.cli.target import Target
from zmqagents.discovery.addresses import this_host, to_advertise, to_bind
from zmqagents.discovery.interfaces import NetworkInterface
from zmqagents.forwarder.service import Forwarder
from zmqagents.forwarder.settings import ForwarderSettings
from zmqagents.keys import make_key

pytestmark = pytest.mark.integration


@pytest.fixture
def outside(monkeypatch):
    """The outside addresses of Python's socket calls, which never reach the system. mDNS's group is not among them."""
    named = []

    def observe(name):
        real = getattr(socket.socket, name)

        def call(sock, *arguments):
            if sock.family in (socket.AF_INET, socket.AF_INET6):
                address = ipaddress.ip_address(arguments[-1][0])
                if not address.is_loopback:
                    if not address.is_multicast:
                        named.append(str(address))
                    raise OSError(errno.ENETUNREACH, "Network is unreachable")
            return real(sock, *arguments)

        monkeypatch.setattr(socket.socket, name, call)

    for name in ("connect", "connect_ex", "sendto"):
        observe(name)
    return named


@pytest.mark.parametrize("settings", [{}, {"listen": "127.0.0.1"}, {"listen": "loopback", "cluster_key": make_key()}])
async def test_runtime_looks_up_no_route(outside, settings):
    async with ZmqAgentRuntime(cluster=new_name(), discovery="none", **settings):
        pass
    assert outside == []


@pytest.mark.parametrize("discovery", ["none", "mdns"])
async def test_doctor_looks_up_no_route(outside, discovery):
    findings = await doctor.find(Target(cluster=new_name(), discovery=discovery, listen=["loopback"]), wait_s=0)
    assert "free ports can be bound on 127.0.0.1" in [finding.seen for finding in findings]
    assert outside == []


async def test_forwarder_looks_up_no_route(outside):
    forwarder = Forwarder(ForwarderSettings(bind=("127.0.0.1:0",), cluster=new_name(), drain_s=0))
    await forwarder.start()
    await forwarder.stop()
    assert outside == []


def test_listening_on_all_looks_up_the_default_route_once(outside):
    host = this_host([NetworkInterface("lo", 1, ("127.0.0.1",))])
    to_bind(("all",), host)
    to_advertise(("tcp://0.0.0.0:7000",), host)
    assert outside.count("203.0.113.1") == 1
