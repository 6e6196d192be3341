"""What differs on macOS, imitated."""

import asyncio
import resource
import socket
import subprocess
import sys
from unittest.mock import Mock

import psutil
import pytest

from tests.support.clusters import eventually
from tests.unit.discovery.seen import advertisement, random_cluster
from zmqagents import RuntimeConfig
from zmqagents._platform.memory import memory_bytes
from zmqagents.cli.checks import network
from zmqagents.discovery import mdns
from zmqagents.discovery.interfaces import LocalAddress, NetworkInterface
from zmqagents.endpoints import Endpoint
from zmqagents.transport.descriptors import allow_descriptors
from zmqagents.transport.zeromq.refusal import RefusalProbe


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS needs no imitation, and its bound ports don't refuse")
async def test_refusal_is_detected_without_sock_nonblock(monkeypatch):
    monkeypatch.delattr(socket, "SOCK_NONBLOCK", raising=False)
    refused = asyncio.Event()
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        RefusalProbe(asyncio.get_running_loop(), Endpoint(*port.getsockname()), refused.set).start()
        await eventually(refused.is_set)


def test_open_files_stay_below_a_limit_that_the_hard_limit_does_not_show(monkeypatch):
    def setrlimit(_, limits):
        if limits[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert allow_descriptors(16_384) == 8_192


def test_memory_is_known_without_proc(monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    assert memory_bytes() == pytest.approx(psutil.Process().memory_info().rss, rel=0.1)


def test_memory_of_a_child_is_known_without_proc_until_it_has_exited(monkeypatch):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as child:
        child.stdin.write(b"x")
        child.stdout.read(1)
        monkeypatch.setattr(sys, "platform", "darwin")
        assert 0 < memory_bytes(child.pid) < memory_bytes()
    assert memory_bytes(child.pid) == 0


async def test_zeroconf_gets_only_ipv4_and_its_failure_names_the_permission(monkeypatch, caplog):
    zeroconf = Mock(side_effect=OSError("No route to host"))
    monkeypatch.setattr(mdns, "AsyncZeroconf", zeroconf)
    monkeypatch.setattr(mdns, "list_adapters", lambda: [NetworkInterface("en0", 2, ("192.0.2.5", "fe80::5"))])
    monkeypatch.setattr(mdns, "multicast_error", lambda _: None)
    monkeypatch.setattr(sys, "platform", "darwin")
    finder = mdns.MdnsFinder("all", 0)
    await finder.start(advertisement(random_cluster()), Mock())
    await finder.stop()
    zeroconf.assert_called_once_with(interfaces=["192.0.2.5"])
    assert "Local Network" in caplog.text


def test_doctor_names_the_permission_when_multicast_fails(monkeypatch):
    config = RuntimeConfig()
    monkeypatch.setattr(network, "echo_error", lambda _: "No route to host")
    monkeypatch.setattr(sys, "platform", "darwin")
    assert "Local Network" in repr(network.check_multicast(config, [LocalAddress("en0", 2, "192.0.2.5")]))
