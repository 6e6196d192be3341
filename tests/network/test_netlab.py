"""tools/netlab as a user runs it: its networks work, and it leaves nothing behind."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from tests.network.namespaces import Lab, lab, namespaces
from tests.support.clusters import eventually
from tests.support.requirements import require_network_namespaces
from tests.support.timeouts import DEADLINE_S, NEVER_S
from tools.netlab_program.lab import PREFIX
from tools.netlab_program.shell import NetlabError, run, socket_in
from tools.netlab_program.topologies import Node, Port, Topology, flat, nat, one_nat

pytestmark = pytest.mark.network

ROOT = Path(__file__).parents[2]
NETLAB = str(ROOT / "tools" / "netlab")
LOCK = Path("/tmp/zmqagents-netlab-tests.lock")
USED = "cut", "one-nat", "nat"
PORT = 7_000  # in a namespace of its own

# Dials a port where nobody listens: refused if packets arrive both ways, and otherwise nothing is heard.
DIAL = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], 9), timeout=0.5)
except ConnectionRefusedError:
    print("refused")
except OSError:
    print("silence")
"""


def netlab(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, NETLAB, *arguments], capture_output=True, text=True, check=False, timeout=DEADLINE_S
    )


def mine(name: str) -> list[str]:
    return [one for one in namespaces() if one.startswith(f"zmqa-lab-{name}-")]


@pytest.fixture(autouse=True)
def alone() -> Iterator[None]:
    """A person's lab has a fixed name: one test run at a time, and none while somebody has one."""
    require_network_namespaces()
    with LOCK.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if any(map(mine, USED)):
            pytest.skip("a lab of somebody's own is there")
        try:
            yield
        finally:
            for name in filter(mine, USED):
                netlab("down", name)


def dial(name: str, host: str, address: str) -> str:
    return netlab("exec", name, host, sys.executable, "-c", DIAL, address).stdout.strip()


def test_lab_is_created_cut_healed_and_removed() -> None:
    made = netlab("up", "cut")
    assert made.returncode == 0, made.stderr
    assert "10.99.0.1" in made.stdout
    assert dial("cut", "a", "10.99.0.2") == "silence"
    assert dial("cut", "a", "10.99.0.3") == "refused"
    assert netlab("heal", "cut", "a", "b").returncode == 0
    assert dial("cut", "a", "10.99.0.2") == dial("cut", "a", "fd00:99::2") == "refused"
    assert netlab("cut", "cut", "c", "a").returncode == 0
    assert dial("cut", "a", "10.99.0.3") == dial("cut", "a", "fd00:99::3") == "silence"
    assert "zmqa-lab-cut: a, b, c, switch" in netlab("list").stdout
    again = netlab("up", "cut")
    assert (again.returncode, "is there already" in again.stderr) == (1, True)
    command = [sys.executable, NETLAB, "exec", "cut", "a", "sh", "-c", "echo ready; exec sleep 60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as sleeping:
        assert sleeping.stdout is not None
        assert sleeping.stdout.readline() == "ready\n"
        assert netlab("down", "cut").returncode == 0
        assert sleeping.wait(10) == -signal.SIGTERM
    assert mine("cut") == []
    assert netlab("down", "cut").returncode == 1
    assert "tools/netlab up cut" in netlab("exec", "cut", "a", "true").stderr


@pytest.mark.parametrize(("block", "topology"), [(1, "one-nat"), (2, "nat")])
def test_commands_of_the_guide_work_as_printed(block: int, topology: str) -> None:
    section = (ROOT / "tools" / "README.md").read_text().partition("## Networks on one machine\n")[2]
    commands = section.split("```sh\n")[block].split("```")[0]
    paths = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    shell = ["bash", "-e", "-c", commands]
    done = subprocess.run(
        shell,
        cwd=ROOT,
        env={**os.environ, "PATH": paths},
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_S,
    )
    assert done.returncode == 0, done.stderr
    assert "coordinator: HELLO FROM ANOTHER PROCESS" in done.stdout
    assert f"removed zmqa-lab-{topology}" in done.stdout
    assert mine(topology) == []


def test_run_removes_the_lab_and_passes_the_status_on() -> None:
    done = netlab("run", "cut", "--", "sh", "-c", "echo $NETLAB; ip netns list; exit 7")
    assert done.returncode == 7
    assert done.stdout.startswith("cut\n")
    assert "zmqa-lab-cut-a" in done.stdout
    assert mine("cut") == []
    missing = netlab("run", "cut", "--", "no-such-command")
    assert (missing.returncode, "can't be run" in missing.stderr) == (1, True)
    assert mine("cut") == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_run_leaves_nothing(number: signal.Signals) -> None:
    command = [sys.executable, NETLAB, "run", "cut", "--", "sh", "-c", "echo ready; exec sleep 60"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True, text=True) as running:
        assert running.stdout is not None
        assert running.stdout.readline() == "ready\n"
        if number == signal.SIGINT:
            os.killpg(running.pid, number)  # as the terminal does
        else:
            running.send_signal(number)
        assert running.wait(10) == 130
    assert mine("cut") == []


def test_failure_during_setup_leaves_nothing() -> None:
    good, lost = Port("lan", ("10.99.0.1/24",)), Port("lan", ("10.99.0.2/24",))
    broken = Topology("broken", "", (Node("a", (good,)), Node("b", (lost,), gateway="192.0.2.1")))
    made = Lab(f"{PREFIX}{os.getpid()}-0", broken)
    with pytest.raises(NetlabError, match=r"unreachable|invalid gateway"):
        made.make()
    assert [name for name in namespaces() if name.startswith(made.label)] == []


def test_nat_lets_connections_out_and_none_in() -> None:
    with lab(one_nat()) as net:

        def dialled(host: str, to: str) -> str:
            command = [*net.inside(host), sys.executable, "-c", DIAL, net.address(to)]
            return subprocess.run(
                command, capture_output=True, text=True, check=True, timeout=DEADLINE_S
            ).stdout.strip()

        assert dialled("in1", "out1") == dialled("in1", "in2") == dialled("out1", "out2") == "refused"
        assert dialled("out1", "in1") == "silence"


def test_hosts_behind_two_routers_do_not_reach_each_other() -> None:
    with lab(nat()) as net:
        for host, to, heard in (
            ("left1", "left2", "refused"),
            ("left1", "out2", "refused"),
            ("right2", "out1", "refused"),
            ("left1", "right1", "silence"),
            ("out1", "right1", "silence"),
        ):
            command = [*net.inside(host), sys.executable, "-c", DIAL, net.address(to)]
            shown = subprocess.run(
                command, capture_output=True, text=True, check=True, timeout=DEADLINE_S
            ).stdout.strip()
            assert shown == heard, (host, to)


@contextlib.contextmanager
def datagrams(one: str, other: str, address: str) -> Iterator[tuple[socket.socket, socket.socket]]:
    """UDP sockets in two namespaces, connected to each other; the address is that of the other."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket_in(one, family, socket.SOCK_DGRAM) as near, socket_in(other, family, socket.SOCK_DGRAM) as far:
        near.settimeout(DEADLINE_S)
        far.settimeout(DEADLINE_S)
        far.bind((address, PORT))
        near.connect((address, PORT))
        near.send(b"hello")
        far.connect(far.recvfrom(100)[1])
        yield near, far


def crossing_s(sender: socket.socket, receiver: socket.socket) -> float:
    began_s = time.monotonic()
    sender.send(b"timed")
    assert receiver.recv(100) == b"timed"
    return time.monotonic() - began_s


def test_commands_delay_and_pause_the_uplink_of_a_router_while_it_is_in_use() -> None:
    assert netlab("up", "one-nat").returncode == 0
    with datagrams("zmqa-lab-one-nat-in1", "zmqa-lab-one-nat-out1", "203.0.113.1") as (inside, outside):
        assert netlab("degrade", "one-nat", "router", "--round-trip-ms", "200").returncode == 0
        assert crossing_s(inside, outside) >= 0.1
        assert crossing_s(outside, inside) >= 0.1
        assert netlab("degrade", "one-nat", "router").returncode == 0
        began_s = time.monotonic()
        assert netlab("pause", "one-nat", "router", "1").returncode == 0
        crossing_s(outside, inside)
        assert time.monotonic() - began_s >= 1.0
    refused = netlab("degrade", "one-nat", "router", "--loss-percent", "101")
    assert (refused.returncode, "from 0 to 100 %" in refused.stderr) == (1, True)


@pytest.mark.parametrize("address", ["10.99.0.2", "fd00:99::2"])
def test_pause_holds_or_drops_packets_but_lets_neighbours_be_found(address: str) -> None:
    with lab(flat(("a", "b"))) as net:
        net.pause("a", 0.0)
        with datagrams(net.namespace("a"), net.namespace("b"), address) as (near, far):
            net.pause("a", NEVER_S)
            run("ip", "-n", net.namespace("a"), "neighbour", "flush", "all")
            near.send(b"held")
            until_s = time.monotonic() + DEADLINE_S
            while "lladdr" not in run("ip", "-n", net.namespace("a"), "neighbour", "show", address):
                assert time.monotonic() < until_s
            net.pause("a", 0.0)
            assert far.recv(100) == b"held"

            net.pause("a", NEVER_S, drop=True)
            near.send(b"dropped")
            far.settimeout(0.2)
            with pytest.raises(TimeoutError):
                far.recv(100)


def test_tcp_retransmits_across_a_lossy_cable() -> None:
    data = os.urandom(200_000)
    with lab(flat(("a", "b"))) as net, contextlib.ExitStack() as stack:
        client, server = (
            stack.enter_context(socket_in(net.namespace(host), socket.AF_INET, socket.SOCK_STREAM)) for host in "ab"
        )
        server.bind((net.address("b"), PORT))
        server.listen()
        client.settimeout(DEADLINE_S)
        client.connect((net.address("b"), PORT))
        accepted = stack.enter_context(server.accept()[0])
        accepted.settimeout(DEADLINE_S)
        net.degrade("a", round_trip_s=0.002, loss=0.05)
        with ThreadPoolExecutor(1) as thread, accepted.makefile("rb") as stream:
            thread.submit(client.sendall, data)
            assert stream.read(len(data)) == data
        assert "bytes_retrans" in run(*net.inside("a"), "ss", "--tcp", "--info")


@pytest.mark.parametrize("how", ["removed", "left by a killed test"])
async def test_relay_ends_with_its_lab(how: str) -> None:
    with lab(flat(("a", "b"))) as net:
        net.degrade("a", loss=0.5)
        net.degrade("a")
        switch = f"{net.label}-switch"
        [relay] = (psutil.Process(int(pid)) for pid in run("ip", "netns", "pids", switch).split())
        if how != "removed":
            run("ip", "netns", "del", switch)
    await eventually(lambda: has_ended(relay))


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
