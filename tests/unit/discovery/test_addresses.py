"""Which addresses a node binds and advertises on various kinds of host."""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence

import pytest

from zmqagents.discovery.addresses import HostNetwork, advertised_as, resolved, this_host, to_advertise, to_bind
from zmqagents.discovery.interfaces import NetworkInterface, list_adapters
from zmqagents.errors import ConfigError

LO = NetworkInterface("lo", 1, ("127.0.0.1", "::1"))
WLAN = NetworkInterface("wlan0", 2, ("192.168.1.5", "fe80::5", "fd00::5"))
ETH = NetworkInterface("eth0", 3, ("10.0.0.5", "fe80::6"))
DOCKER = NetworkInterface("docker0", 4, ("172.17.0.1", "fe80::7"))
BARE = NetworkInterface("eth1", 5, ("169.254.3.4", "fe80::8"))


def host(*adapters: NetworkInterface, uplinks: Sequence[str] = (), unusable: Sequence[str] = ()) -> HostNetwork:
    return HostNetwork(adapters, lambda address: address not in unusable, lambda: uplinks)


class TestAll:
    def test_all_means_real_interfaces_with_the_default_route_first_and_ipv4_before_ipv6(self) -> None:
        there = host(LO, WLAN, ETH, DOCKER, uplinks=("10.0.0.5",))
        assert to_bind(("all",), there) == ("10.0.0.5", "192.168.1.5", "fd00::5", "127.0.0.1")

    def test_all_falls_back_to_bridges(self) -> None:
        assert to_bind(("all",), host(LO, DOCKER, BARE)) == ("172.17.0.1", "127.0.0.1")

    def test_all_falls_back_to_link_local_addresses_last(self) -> None:
        assert to_bind(("all",), host(LO, BARE)) == ("169.254.3.4", "127.0.0.1")

    def test_all_means_loopback_on_a_host_without_a_network(self) -> None:
        assert to_bind(("all",), host(LO)) == ("127.0.0.1",)

    def test_all_skips_addresses_that_cannot_be_bound(self) -> None:
        assert to_bind(("all",), host(LO, WLAN, unusable=("fd00::5",))) == ("192.168.1.5", "127.0.0.1")


class TestNames:
    def test_interface_expands_to_its_addresses_except_ipv6_link_local_ones(self) -> None:
        assert to_bind(("wlan0", "loopback"), host(LO, WLAN)) == ("192.168.1.5", "fd00::5", "127.0.0.1")
        assert to_bind(("docker0", "eth0"), host(LO, ETH, DOCKER)) == ("172.17.0.1", "10.0.0.5")

    def test_addresses_are_taken_as_they_are(self) -> None:
        assert to_bind(("10.9.9.9", "::1"), host(LO)) == ("10.9.9.9", "::1")

    @pytest.mark.parametrize(
        ("listen", "bound"),
        [
            (("0.0.0.0", "127.0.0.1"), ("0.0.0.0",)),
            (("0.0.0.0", "::1"), ("0.0.0.0", "::1")),
            (("0.0.0.0", "::", "127.0.0.1", "::1"), ("::",)),
        ],
    )
    def test_wildcard_replaces_the_addresses_it_includes(self, listen: tuple[str, ...], bound: tuple[str, ...]) -> None:
        assert to_bind(listen, host(LO, ETH)) == bound

    def test_unknown_interface_is_a_config_error_that_lists_the_available_ones(self) -> None:
        with pytest.raises(
            ConfigError, match=r"listen='eth9': this host has no such interface: write one of lo, eth0,"
        ):
            to_bind(("eth9",), host(LO, ETH))

    def test_interface_without_address_is_a_config_error(self) -> None:
        with pytest.raises(ConfigError, match="bring it up"):
            to_bind(("eth1",), host(LO, NetworkInterface("eth1", 9, ("fe80::9",))))


class TestTold:
    def test_loopback_is_advertised_only_if_there_is_nothing_else(self) -> None:
        both = ("tcp://10.0.0.5:7000", "tcp://127.0.0.1:7000", "tcp://[::1]:7000")
        assert to_advertise(both, host(LO, ETH)) == both[:1]
        assert to_advertise(both[1:], host(LO, ETH)) == both[1:]

    def test_wildcard_is_advertised_as_the_suitable_addresses_of_its_families(self) -> None:
        there = host(LO, WLAN, DOCKER)
        assert to_advertise(("tcp://0.0.0.0:7000",), there) == ("tcp://192.168.1.5:7000",)
        assert to_advertise(("tcp://[::]:7000",), there) == ("tcp://192.168.1.5:7000", "tcp://[fd00::5]:7000")

    def test_wildcard_is_also_advertised_on_tunnels(self) -> None:
        there = host(LO, NetworkInterface("wg0", 6, ("100.64.0.2", "fe80::9")), ETH, DOCKER)
        assert to_advertise(("tcp://[::]:7000",), there) == ("tcp://10.0.0.5:7000", "tcp://100.64.0.2:7000")

    def test_wildcard_on_a_host_without_a_network_is_advertised_as_loopback(self) -> None:
        assert to_advertise(("tcp://0.0.0.0:7000",), host(LO)) == ("tcp://127.0.0.1:7000",)
        assert to_advertise(("tcp://[::]:7000",), host(LO)) == ("tcp://127.0.0.1:7000", "tcp://[::1]:7000")

    def test_advertised_addresses_replace_the_bound_ones_and_keep_their_port(self) -> None:
        bound = ("tcp://0.0.0.0:7000",)
        assert advertised_as(("203.0.113.7", "fd00::7"), bound, gossip=False) == (
            "tcp://203.0.113.7:7000",
            "tcp://[fd00::7]:7000",
        )

    @pytest.mark.parametrize("text", ["203.0.113.7:9000", "tcp://203.0.113.7:9000", " 203.0.113.7:9000 "])
    def test_advertised_port_applies_only_to_data(self, text: str) -> None:
        bound = ("tcp://0.0.0.0:7000",)
        assert advertised_as((text, "10.0.0.5"), bound, gossip=False) == (
            "tcp://203.0.113.7:9000",
            "tcp://10.0.0.5:7000",
        )
        assert advertised_as((text, "10.0.0.5"), bound, gossip=True) == ("tcp://10.0.0.5:7000",)


async def test_names_are_resolved_before_they_are_advertised() -> None:
    expected = {str(answer[4][0]) for answer in socket.getaddrinfo("localhost", None, type=socket.SOCK_STREAM)}
    assert set(await resolved(["localhost"])) == expected
    assert {text.rpartition(":")[2] for text in await resolved(["localhost:7000"])} == {"7000"}
    assert await resolved(["203.0.113.7:9000", "[fd00::7]:9000", "fd00::7"]) == (
        "203.0.113.7:9000",
        "[fd00::7]:9000",
        "fd00::7",
    )


@pytest.mark.parametrize(
    ("name", "addresses", "warnings"),
    [("node1", ["127.0.1.1", "::1"], 1), ("node1", ["127.0.1.1", "192.0.2.7"], 0), ("localhost", ["127.0.1.1"], 0)],
)
async def test_name_of_a_machine_that_has_only_loopback_addresses_causes_a_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, name: str, addresses: list[str], warnings: int
) -> None:
    answers = [(0, 0, 0, "", (address, 0)) for address in addresses]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: answers)
    assert await resolved([name]) == tuple(addresses)
    assert ["127.0.1.1" in text for text in caplog.messages] == [True] * warnings


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("no.such.name.invalid", "the name can't be looked up"),
        ("0.0.0.0", "peers cannot connect to that"),
        ("::", "peers cannot connect to that"),
        ("10.0.0.5:0", "write addresses or names that others can dial"),
        ("10.0.0.5:", "write addresses or names that others can dial"),
        ("http://10.0.0.5", "write addresses or names that others can dial"),
        ("", "write addresses or names that others can dial"),
    ],
)
async def test_undiallable_address_is_a_config_error(text: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(reason)):
        await resolved([text])


def test_this_host_can_bind_its_own_addresses_and_no_others() -> None:
    there = this_host(list_adapters())._replace(uplinks=list)
    assert there.usable("127.0.0.1")
    assert not there.usable("203.0.113.77")
    assert "127.0.0.1" in to_bind(("all",), there)
