"""What a running node binds after its host has changed."""

from tests.unit.discovery.test_addresses import ETH, LO, host
from zmqagents.discovery.interfaces import NetworkInterface
from zmqagents.discovery.network import can_change, read_network, to_rebind


def test_new_address_replaces_one_that_is_gone():
    assert to_rebind(["all"], host(LO, ETH), ["10.0.0.4", "127.0.0.1"]) == ("10.0.0.5", "127.0.0.1")


def test_vpn_address_stays_when_a_cable_is_plugged_in():
    there = host(LO, ETH, NetworkInterface("wg0", 9, ("10.8.0.2",)))
    assert set(to_rebind(["all"], there, ["10.8.0.2"])) == {"10.0.0.5", "10.8.0.2", "127.0.0.1"}


def test_missing_interface_is_skipped_and_not_replaced_by_another():
    assert to_rebind(["wlan0"], host(LO, ETH), ["192.168.1.5"]) == ()
    assert list(read_network(["nowhere0", "loopback"]).multicast) == ["loopback"]


def test_node_on_loopback_does_not_poll():
    assert not can_change(["loopback", "::1", "127.0.0.2"])
    assert all(can_change([place]) for place in ("all", "eth0", "::", "10.0.0.5"))
