"""The checks of ``zmqagents doctor``, each with the problem that it must find."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from tests.support.timeouts import DEADLINE_S
from tests.unit.cli.builders import a_peer
from zmqagents.cli.checks import cluster as cluster_checks
from zmqagents.cli.checks import host, key, multicast, network
from zmqagents.cli.checks.cluster import ClusterSurvey, LogLine
from zmqagents.cli.checks.findings import Finding, Severity
from zmqagents.cli.target import Target
from zmqagents.config import RuntimeConfig
from zmqagents.discovery.interfaces import Choice, LocalAddress, NetworkInterface
from zmqagents.keys import make_key
from zmqagents.protocol.connections.handshake import VERSIONS
from zmqagents.runtime.cluster.membership import HostedAgents, PeerInfo
from zmqagents.runtime.telemetry.stats import Stats

CONFIG = RuntimeConfig()
LO = NetworkInterface("lo", 1, ("127.0.0.1", "::1"))
ETH = NetworkInterface("eth0", 2, ("10.0.0.5",))
DOCKER = NetworkInterface("docker0", 3, ("172.17.0.1",))
ON_LO = LocalAddress("lo", 1, "127.0.0.1")
ON_ETH = LocalAddress("eth0", 2, "10.0.0.5")


@pytest.fixture(autouse=True)
def no_keys_around(monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("ZMQAGENTS_CLUSTER_KEY", "ZMQAGENTS_OTHER_CLUSTER_KEY", "ZMQAGENTS_CLUSTER_KEY_FILE"):
        monkeypatch.delenv(variable, raising=False)


def view(*peers: PeerInfo, log: tuple[LogLine, ...] = ()) -> ClusterSurvey:
    return ClusterSurvey(peers, log)


def is_status(finding: Finding, status: Severity, *seen: str) -> None:
    """It is that bad, tells those texts, and says what to do if anything is."""
    assert finding.status is status, finding
    assert all(text in finding.seen for text in seen), finding
    assert bool(finding.advice) == (status is not Severity.OK)


class TestKey:
    def key_file(self, tmp_path: Path, *keys: str, mode: int = 0o600) -> Target:
        file = tmp_path / "key"
        file.write_text("\n".join(keys))
        file.chmod(mode)
        return Target(key_file=str(file))

    def test_no_key_is_fine_and_reported(self) -> None:
        is_status(key.check_cluster_key(Target()), Severity.OK, "loopback only")

    def test_one_or_two_keys_in_a_private_file_are_fine(self, tmp_path: Path) -> None:
        is_status(key.check_cluster_key(self.key_file(tmp_path, make_key())), Severity.OK, "one")
        two = self.key_file(tmp_path, make_key(), make_key())
        is_status(key.check_cluster_key(two), Severity.OK, "two, as during key rotation")

    def test_duplicate_key_is_reported(self, tmp_path: Path) -> None:
        same = make_key()
        is_status(key.check_cluster_key(self.key_file(tmp_path, same, same)), Severity.WARN, "the same")

    @pytest.mark.parametrize(("mode", "who"), [(0o644, "everybody"), (0o640, "its group"), (0o602, "everybody")])
    def test_key_file_accessible_to_others_is_reported(self, tmp_path: Path, mode: int, who: str) -> None:
        finding = key.check_cluster_key(self.key_file(tmp_path, make_key(), mode=mode))
        is_status(finding, Severity.WARN, who)
        assert finding.advice.startswith("chmod 600")

    @pytest.mark.parametrize("keys", [["short"], [], ["a", "b", "c"], [make_key()[:-1]]])
    def test_invalid_key_fails_and_is_not_shown(self, tmp_path: Path, keys: list[str]) -> None:
        finding = key.check_cluster_key(self.key_file(tmp_path, *keys))
        is_status(finding, Severity.FAIL)
        assert not any(len(each) > 4 and each in finding.seen for each in keys)

    def test_missing_key_file_fails(self) -> None:
        is_status(key.check_cluster_key(Target(key_file="/nowhere/key")), Severity.FAIL, "--key-file='/nowhere/key'")

    def test_second_key_without_a_first_fails(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("ZMQAGENTS_OTHER_CLUSTER_KEY", make_key())
        is_status(key.check_cluster_key(Target()), Severity.FAIL, "but the first is not")

    def test_insecure_network_access_is_reported(self) -> None:
        finding = key.check_exposure(RuntimeConfig(listen=("192.0.2.9",), insecure_lan=True))
        assert finding is not None
        is_status(finding, Severity.WARN, "192.0.2.9")
        assert key.check_exposure(CONFIG) is None


class TestInterfaces:
    def test_used_and_container_interfaces_are_marked(self) -> None:
        finding = network.check_interfaces(CONFIG, [LO, ETH, DOCKER], Choice((ON_LO,)))
        is_status(finding, Severity.OK, "lo 127.0.0.1 ::1 (used by mDNS)", "eth0 10.0.0.5;", "docker0 172.17.0.1 (of")

    def test_no_multicast_interface_is_needed_without_mdns(self) -> None:
        is_status(network.check_interfaces(RuntimeConfig(discovery="none"), [ETH], Choice(())), Severity.OK)

    def test_broken_interface_fails(self) -> None:
        choice = Choice((ON_LO,), broken=(("eth0", OSError(101, "Network is unreachable")),))
        is_status(network.check_interfaces(CONFIG, [LO, ETH], choice), Severity.FAIL, "eth0 (Network is unreachable)")

    def test_no_usable_interface_fails(self) -> None:
        is_status(network.check_interfaces(CONFIG, [ETH], Choice(())), Severity.FAIL, "None of them")

    def test_listening_beyond_loopback_with_loopback_only_mdns_is_reported(self) -> None:
        config = RuntimeConfig(listen=("10.0.0.5",), interfaces=("loopback",), cluster_key=make_key())
        is_status(network.check_interfaces(config, [LO, ETH], Choice((ON_LO,))), Severity.WARN, "10.0.0.5")
        is_status(network.check_interfaces(config, [LO, ETH], Choice((ON_LO, ON_ETH))), Severity.OK)

    def test_too_many_interfaces_are_reported(self) -> None:
        is_status(network.check_interfaces(CONFIG, [LO], Choice((ON_LO,), over_cap=("eth9",))), Severity.WARN, "eth9")


class TestMulticast:
    def test_packet_to_ourselves_comes_back_on_loopback(self) -> None:
        assert multicast.echo_error(ON_LO) == ""

    def test_address_of_another_host_is_an_error(self) -> None:
        assert multicast.echo_error(LocalAddress("eth0", 2, "203.0.113.9")) != ""

    def test_probe_queries_an_unused_name(self) -> None:
        first, second = multicast.unanswerable_query(), multicast.unanswerable_query()
        assert b"\x0a_zmqagents\x04_tcp\x05local\x00" in first
        assert first != second

    @pytest.mark.parametrize(
        ("seeds", "addresses", "status"),
        [
            ((), [ON_ETH], Severity.FAIL),
            (("tcp://10.0.0.9:5000",), [ON_ETH], Severity.WARN),
            ((), [ON_LO, ON_ETH], Severity.WARN),
            ((), [ON_LO], Severity.OK),
        ],
    )
    def test_multicast_silence_fails_unless_there_is_other_discovery(
        self, monkeypatch: pytest.MonkeyPatch, seeds: tuple[str, ...], addresses: list[LocalAddress], status: Severity
    ) -> None:
        monkeypatch.setattr(network, "echo_error", lambda local: "" if local is ON_LO else "nothing heard")
        is_status(network.check_multicast(RuntimeConfig(seeds=seeds), addresses), status)

    def test_multicast_is_not_checked_without_mdns(self) -> None:
        is_status(network.check_multicast(RuntimeConfig(discovery="none"), []), Severity.OK, "not used")


class TestPorts:
    def test_free_ports_are_fine(self) -> None:
        is_status(network.check_ports(CONFIG, [LO], ()), Severity.OK, "free ports can be bound on 127.0.0.1")

    def test_port_in_use_fails_unless_a_member_has_it(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            port = taken.getsockname()[1]
            config = RuntimeConfig(port=port)
            is_status(network.check_ports(config, [LO], ()), Severity.FAIL, f"port {port} of 127.0.0.1 is taken")
            member = a_peer(endpoints=(f"tcp://127.0.0.1:{port}",))
            is_status(network.check_ports(config, [LO], (member,)), Severity.OK, "worker-1")
        is_status(network.check_ports(config, [LO], ()), Severity.OK, f"port {port}")

    def test_gossip_port_that_is_taken_fails_unless_a_member_has_it(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            port = taken.getsockname()[1]
            config = RuntimeConfig(gossip_port=port)
            is_status(network.check_ports(config, [LO], ()), Severity.FAIL, f"port {port} of 127.0.0.1 is taken")
            member = a_peer(gossip_endpoints=(f"tcp://127.0.0.1:{port}",))
            is_status(network.check_ports(config, [LO], (member,)), Severity.OK, "worker-1")

    def test_missing_interface_fails(self) -> None:
        config = RuntimeConfig(listen=("eth9",), insecure_lan=True)
        is_status(network.check_ports(config, [LO], ()), Severity.FAIL, "no such interface")

    def test_address_of_another_host_fails(self) -> None:
        config = RuntimeConfig(listen=("203.0.113.9",), insecure_lan=True)
        is_status(network.check_ports(config, [LO], ()), Severity.FAIL, "203.0.113.9")


class TestHost:
    def test_limit_of_open_files_is_reported(self) -> None:
        program = (
            "import resource\nresource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))\n"
            "from zmqagents.cli.checks.host import check_open_files\nf = check_open_files()\n"
            "print(f.status.value, f.seen, f.advice)"
        )
        run = subprocess.run(
            [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=DEADLINE_S
        )
        assert run.stdout.startswith("warn 256 allowed, enough for about 24 processes")
        assert "ulimit -Hn" in run.stdout

    def test_clock_before_the_installation_fails(self) -> None:
        is_status(host.check_clock(now_s=1_000_000_000), Severity.FAIL, "2001-09-09", "before")

    @pytest.mark.parametrize(
        ("reported", "code", "status"),
        [("yes", 0, Severity.OK), ("no", 0, Severity.WARN), ("", 0, Severity.OK), ("no", 1, Severity.OK)],
    )
    def test_clock_is_as_good_as_systemd_says(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reported: str, code: int, status: Severity
    ) -> None:
        command = tmp_path / "timedatectl"
        command.write_text(f"#!/bin/sh\necho {reported}\nexit {code}\n")
        command.chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
        is_status(host.check_clock(), status)


class TestCluster:
    def test_other_members_are_named(self) -> None:
        is_status(cluster_checks.check_cluster(CONFIG, view(a_peer())), Severity.OK, "1 other in", "worker-1")

    def test_empty_cluster_is_reported_with_hints_from_the_log(self) -> None:
        is_status(
            cluster_checks.check_cluster(CONFIG, view(log=(LogLine(None, "a seed did not answer"),))),
            Severity.WARN,
            "a seed did not",
        )

    @pytest.mark.parametrize("state", ["unreachable", "suspected"])
    def test_unreachable_member_fails(self, state: str) -> None:
        is_status(
            cluster_checks.check_cluster(CONFIG, view(a_peer(state=state))), Severity.FAIL, "can't reach worker-1"
        )

    def test_long_member_list_is_truncated(self) -> None:
        peers = [a_peer(instance_id=f"w{number}") for number in range(25)]
        finding = cluster_checks.check_cluster(CONFIG, view(*peers))
        assert finding.seen.endswith("and 15 more")

    def test_peer_with_another_key_fails(self) -> None:
        is_status(cluster_checks.check_rejected_peers(view()), Severity.OK)
        line = LogLine("peer-rejected", "no connection with 10.0.0.9: it has another cluster key")
        is_status(cluster_checks.check_rejected_peers(view(log=(line,))), Severity.FAIL, line.text)
        is_status(cluster_checks.check_cluster(CONFIG, view(a_peer(), log=(line,))), Severity.OK)

    @pytest.mark.parametrize(
        ("protocol", "status"),
        [
            (VERSIONS, Severity.OK),
            ((VERSIONS[0], VERSIONS[1] + 1), Severity.WARN),
            ((VERSIONS[1] + 1, VERSIONS[1] + 1), Severity.FAIL),
        ],
    )
    def test_other_versions_are_reported_and_fail_if_none_is_common(
        self, protocol: tuple[int, int], status: Severity
    ) -> None:
        is_status(cluster_checks.check_versions(view(a_peer(protocol=protocol))), status)

    def test_refused_versions_fail(self) -> None:
        text = "worker-9 and this process can't talk: protocol versions 1 to 1 here do not meet 2 to 2 there"
        line = LogLine("peer-incompatible", text)
        is_status(cluster_checks.check_versions(view(log=(line,))), Severity.FAIL, line.text)

    def test_other_cluster_name_fails_whatever_the_text_and_is_no_matter_of_versions(self) -> None:
        survey = view(a_peer(), log=(LogLine("peer-cluster-differs", "in other words"),))
        is_status(cluster_checks.check_neighbours(CONFIG, survey), Severity.FAIL, "in other words")
        is_status(cluster_checks.check_versions(survey), Severity.OK)
        is_status(cluster_checks.check_cluster(CONFIG, survey), Severity.OK)

    def test_differing_size_limits_are_reported(self) -> None:
        one, two = a_peer(), a_peer(instance_id="worker-2", max_message_bytes=1_000)
        is_status(cluster_checks.check_sizes(CONFIG, view(one)), Severity.OK)
        is_status(cluster_checks.check_sizes(CONFIG, view(two)), Severity.OK, "1,000 at all others")
        is_status(cluster_checks.check_sizes(CONFIG, view(one, two)), Severity.WARN, "worker-2 1,000")

    def test_clock_that_is_ahead_is_reported(self) -> None:
        now_ms = int(time.time() * 1_000)
        is_status(cluster_checks.check_others_clocks(view(a_peer(started_ms=now_ms)), now_ms), Severity.OK)
        ahead = a_peer(started_ms=now_ms + 60_000)
        is_status(cluster_checks.check_others_clocks(view(ahead), now_ms), Severity.WARN, "worker-1 by at least 60 s")

    def test_two_policies_of_one_type_fail(self) -> None:
        peers = [
            a_peer(instance_id=name, hosted=(HostedAgents("cart", policy, 100),))
            for name, policy in (("one", "by_key"), ("two", "random"), ("three", "random"))
        ]
        is_status(cluster_checks.check_policies(view(*peers[1:])), Severity.OK)
        is_status(cluster_checks.check_policies(view(*peers)), Severity.FAIL, "cart: by_key at one, random at two")

    def test_two_stores_of_one_type_fail(self) -> None:
        peers = [
            a_peer(instance_id=name, hosted=(HostedAgents("cart", "by_key", 100, store),))
            for name, store in (("one", "memory"), ("two", "3f2a91c0"), ("three", ""))
        ]
        is_status(cluster_checks.check_stores(view(*peers[1:])), Severity.OK)
        is_status(cluster_checks.check_stores(view(*peers)), Severity.FAIL, "cart: memory at one, 3f2a91c0 at two")


def test_lost_store_and_split_cluster_fail():
    healthy = ClusterSurvey((a_peer(),), (), (Stats("worker-1", "1"),))
    is_status(cluster_checks.check_store_access(healthy), Severity.OK)
    is_status(cluster_checks.check_split(healthy), Severity.OK)
    stats = Stats("worker-2", "2", store_reachable=False), Stats("worker-3", "3", split_from=["worker-4"])
    broken = ClusterSurvey((a_peer(withdrawn=("cart",)),), (), stats)
    lost = "worker-1 has lost it and withdrawn from cart; worker-2 has lost it"
    is_status(cluster_checks.check_store_access(broken), Severity.FAIL, lost)
    is_status(cluster_checks.check_split(broken), Severity.FAIL, "worker-3 can't reach worker-4")


def test_pair_that_cannot_connect_is_named_once():
    is_status(cluster_checks.check_pairs(ClusterSurvey((), (), (Stats("laptop", "1"),))), Severity.OK)
    stats = Stats("laptop", "1", unreachable=["desktop"]), Stats("desktop", "2", unreachable=["laptop"])
    finding = cluster_checks.check_pairs(ClusterSurvey((), (), stats))
    is_status(finding, Severity.FAIL)
    assert finding.seen == "no connection between desktop and laptop"
    assert "forwarder" in finding.advice


def test_finding_is_json() -> None:
    expected: dict[str, Any] = {"check": "ports", "status": "ok", "seen": "free", "advice": None}
    assert Finding("ports", Severity.OK, "free").as_document() == expected
