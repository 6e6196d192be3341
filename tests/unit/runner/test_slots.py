"""The ids, ports and drain time of the runner's workers."""

import pytest

from zmqagents.config import make_config
from zmqagents.errors import ConfigError
from zmqagents.runner.slots import Slots


def configs(workers, **shared):
    slots = Slots(workers, lambda: shared)
    return [make_config(slots.settings(slot)) for slot in range(workers + 1)]


@pytest.mark.parametrize("distance", [-3, -1, 1, 2, 3, 6, 100])
def test_slots_share_no_port_and_no_id(distance):
    slots = configs(3, port=7000, gossip_port=7000 + distance, instance_id="shop")
    assert len({port for one in slots for port in (one.port, one.gossip_port)}) == 8
    assert [one.instance_id for one in slots] == ["shop-1", "shop-2", "shop-3", "shop-4"]
    assert slots[0].port == 7000


def test_advertised_and_metrics_ports_follow_the_slot():
    _, second = configs(1, port=7000, gossip_port=7001, metrics="[::1]:9464", advertise=["::1", "localhost:17000"])
    assert (second.port, second.metrics, second.advertise) == (7002, "[::1]:9466", ("::1", "localhost:17002"))


def test_free_ports_stay_free():
    assert {(one.port, one.metrics) for one in configs(2, metrics="127.0.0.1:0")} == {(0, "127.0.0.1:0")}


@pytest.mark.parametrize("shared", [{"port": 65_535}, {"port": 7000, "gossip_port": 7000}])
def test_impossible_ports_are_refused(shared):
    with pytest.raises(ConfigError, match="ports"):
        configs(1, **shared)


def test_siblings_are_seeds_only_without_other_discovery():
    siblings = ["tcp://127.0.0.1:7000"]
    assert Slots(2, lambda: {"discovery": "none"}).settings(1, siblings)["seeds"] == siblings
    assert "seeds" not in Slots(2, dict).settings(1, siblings)


@pytest.mark.parametrize("text", ["60s", "-1", "nan", "1.2.3", "."])
def test_invalid_drain_time_names_its_variable(text):
    with pytest.raises(ConfigError, match="ZMQAGENTS_DRAIN_TIMEOUT_S"):
        make_config({}, {"ZMQAGENTS_DRAIN_TIMEOUT_S": text})
