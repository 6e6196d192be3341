"""Events between processes that reach each other only through a forwarder, while that is away."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations
from typing import Any

import pytest
from msgspec.structs import replace as replace_fields

from tests.simulation.application import SLOW
from tests.simulation.forwarders import Forwarder, Outage, restarted, take_away
from tests.simulation.invariants.events import check_accepted_events_arrive
from tests.simulation.network import Network
from tests.simulation.process import converged
from tests.simulation.seals import Sealing
from tests.simulation.topics import LIMITS, TopicProcess
from tests.unit.protocol.builders import EXACT, event, make_record
from zmqagents.protocol import effects as e
from zmqagents.protocol.agents.locations import NOWHERE
from zmqagents.protocol.link.events import EventLimits
from zmqagents.protocol.wire.ids import DURABLE
from zmqagents.protocol.wire.records import SubscriptionKind

BILLING: dict[str, Any] = {"types": ["billing"], "subscriptions": [(EXACT, "billing", "billing")]}


class Scene:
    """A shop publishes to a worker. Both are behind NAT, as are the ``others``."""

    def __init__(
        self, network: Network | None = None, worker: dict[str, Any] = BILLING, **others: dict[str, Any]
    ) -> None:
        self.network = network = network or Network(0)
        self.forwarder = Forwarder(network, "f1")
        options = {"shop": {}, "worker": worker} | others
        self.processes = [TopicProcess(network, name, **options[name]) for name in options]
        self.shop, self.worker = self.processes[:2]
        for one, other in combinations(options, 2):
            network.cut(one, other)
        for process in self.processes:
            process.attach("f1", "f2")
        network.run_until(lambda: converged(self.processes))
        network.run(2)

    def connect(self, one: str, other: str) -> None:
        """Let two processes connect directly."""
        self.network.mend(one, other)
        self.network.run(15)

    def lose_forwarder(self, seconds: float = 1_000.0, outage: Outage = Outage.KILLED) -> None:
        places = [process.place for process in self.processes]
        take_away(self.forwarder, outage, seconds, places, lambda back: setattr(self, "forwarder", back))

    def publish_for(self, seconds: float) -> None:
        for _ in range(round(seconds * 2)):
            self.shop.announce("billing", prefix=SLOW)
            self.network.run(0.5)

    def finish_events(self) -> None:
        alive = [process for process in self.processes if process.alive]
        self.network.run_until(lambda: not any(process.node.unfinished_events for process in alive), within_s=20.0)

    def check(self) -> None:
        self.finish_events()
        check_accepted_events_arrive(self.processes)

    def check_all_arrive(self) -> None:
        self.check()
        assert not self.shop.dead
        assert not self.shop.refused_at_s


@pytest.mark.parametrize("seconds", [3, 13, 25])
@pytest.mark.parametrize("outage", Outage)
def test_events_arrive_once_and_in_order_after_an_outage(outage: Outage, seconds: float) -> None:
    scene = Scene()
    scene.publish_for(1)
    scene.shop.announce("billing")  # it is in transit, and the one before it may be running
    scene.lose_forwarder(seconds, outage)
    scene.publish_for(seconds + 5)
    scene.check_all_arrive()


@pytest.mark.parametrize("outage", Outage)
def test_publisher_is_refused_and_old_events_are_dead_letters_in_a_long_outage(outage: Outage) -> None:
    scene = Scene()
    began_s = scene.network.now_s
    scene.lose_forwarder(60, outage)
    scene.publish_for(70)
    scene.check()
    refused_s = [at_s - began_s for at_s in scene.shop.refused_at_s]
    assert 30 <= refused_s[0] < 37
    assert 59 < refused_s[-1] < 65
    assert len(scene.shop.overdue) == len(scene.shop.dead) > 40


@pytest.mark.parametrize("seed", range(12))
def test_no_accepted_event_is_lost_in_random_outages(seed: int) -> None:
    network = Network(seed)
    random = network.random
    if seed % 2:
        network.sealing = Sealing(network)  # type: ignore[no-untyped-call]
    hosting = {name: {"types": [name], "subscriptions": [(EXACT, name, name)]} for name in ("shop", "worker", "third")}
    scene = Scene(network, **hosting)
    for _ in range(3):
        seconds, outage = random.uniform(0.5, 45), random.choice(list(Outage))
        if outage is Outage.UPLINK:  # the forwarder reports the shop as gone, so the others don't wait for it
            publishers = [scene.shop]
            scene.finish_events()
        else:
            publishers = scene.processes
        scene.lose_forwarder(seconds, outage)
        end_s = network.now_s + seconds + random.uniform(0, 5)
        while network.now_s < end_s:
            random.choice(publishers).announce(random.choice(list(hosting)), random.choice("ab"), SLOW)
            network.run(random.uniform(0, 0.6))
        network.run_until(lambda: converged(scene.processes))
    scene.check()


@pytest.mark.parametrize("seconds", [3, 13, 28])
def test_events_wait_for_a_subscriber_that_attaches_later_than_their_publisher(seconds: float) -> None:
    scene = Scene()
    scene.lose_forwarder(seconds)
    scene.network.cut("worker", "f1")
    scene.network.after(seconds + 7, lambda: scene.network.mend("worker", "f1"))
    scene.publish_for(seconds + 12)
    scene.check_all_arrive()


def test_events_wait_even_if_none_waits_for_a_missing_host() -> None:
    scene = Scene(shop={"limits": replace(LIMITS, host_wait_s=0.0)})
    scene.lose_forwarder(13)
    scene.publish_for(16)
    scene.check_all_arrive()


def test_events_wait_for_a_registered_instance_and_a_prefix_subscription_that_was_added_later() -> None:
    scene = Scene(worker={})
    added = make_record(0, pinned=["billing/a"], subscriptions=[(SubscriptionKind.PREFIX, "bill", "billing")])
    record = replace_fields(scene.worker.node.record, pinned=added.pinned, subscriptions=added.subscriptions)
    scene.worker.do(lambda: scene.worker.node.publish_record(record))
    scene.network.run(1)
    scene.lose_forwarder(20)
    scene.publish_for(22)
    scene.check_all_arrive()


def test_subscription_that_was_removed_in_the_outage_ends_when_its_node_is_back() -> None:
    scene = Scene()
    scene.lose_forwarder(13)
    scene.worker.do(
        lambda: scene.worker.node.publish_record(replace_fields(scene.worker.node.record, subscriptions={}))
    )
    scene.network.run(12)
    assert scene.shop.node.directory.agent_types("billing") == ("billing",)
    scene.network.run_until(lambda: converged(scene.processes))
    assert scene.shop.node.directory.agent_types("billing") == ()


def test_waiting_events_fill_a_window() -> None:
    scene = Scene(shop={"limits": replace(LIMITS, events=EventLimits(window_events=8))})
    scene.lose_forwarder()
    scene.network.run(15)
    scene.publish_for(4)
    assert not scene.shop.node.can_publish(NOWHERE)


def test_stored_event_goes_back_to_its_store_while_plain_ones_wait() -> None:
    scene = Scene()
    scene.lose_forwarder(25)
    scene.publish_for(10)
    stored = replace_fields(event("stored", ["billing/a"]), token="token" + DURABLE)
    scene.shop.do(lambda: scene.shop.node.deliver(stored, scene.shop.now_s))
    scene.publish_for(LIMITS.host_wait_s + 1)
    assert scene.shop.dead == [("billing/a", "stored")]
    scene.check()


@pytest.mark.parametrize("end", ["kill", "leave"])
def test_subscriber_that_has_gone_in_the_outage_is_given_up_after_it(end: str) -> None:
    scene = Scene()
    scene.lose_forwarder(13)
    getattr(scene.worker, end)()
    scene.publish_for(13)
    assert not scene.shop.dead
    scene.network.run(20)
    assert len(scene.shop.dead) == len(scene.shop.meant_for)
    assert scene.shop.node.directory.agent_types("billing") == ()
    assert not scene.shop.node._state.behind_lost_forwarders


def test_subscriber_that_the_forwarder_has_reported_gone_is_not_awaited() -> None:
    scene = Scene()
    scene.worker.kill()
    scene.network.run(1)
    scene.lose_forwarder()
    scene.network.run(15)
    assert scene.shop.node.directory.agent_types("billing") == ()


@pytest.mark.parametrize(("end", "after_s"), [("kill", 0), ("leave", 0), ("vanish", 3)])
def test_subscriber_with_a_direct_connection_is_not_awaited(end: str, after_s: float) -> None:
    scene = Scene()
    scene.connect("shop", "worker")
    scene.lose_forwarder()
    scene.network.run(after_s)
    if end == "vanish":
        scene.network.cut("shop", "worker")
    else:
        getattr(scene.worker, end)()
    scene.network.run(20)
    assert scene.shop.node.directory.agent_types("billing") == ()


def test_events_wait_while_their_publisher_has_no_network_at_all() -> None:
    scene = Scene()
    scene.connect("shop", "worker")
    scene.lose_forwarder(20, Outage.UPLINK)
    scene.network.cut("shop", "worker")
    scene.publish_for(22)
    scene.check_all_arrive()


@pytest.mark.parametrize("outage", [Outage.KILLED, Outage.UPLINK])
def test_publisher_with_a_neighbour_is_refused_in_a_long_outage(outage: Outage) -> None:
    """The neighbour reports the worker dead, or vouches for it."""
    scene = Scene(neighbour={})
    scene.connect("shop", "neighbour")
    scene.lose_forwarder(45, outage)
    scene.publish_for(50)
    scene.check()
    assert scene.shop.refused_at_s


@pytest.mark.parametrize("other", ["shop", "neighbour"])
def test_events_go_to_another_host_that_can_be_reached(other: str) -> None:
    scene = Scene(Network(0), **{"neighbour": {}, other: {"types": ["billing"]}})
    scene.connect("shop", "neighbour")
    scene.lose_forwarder()
    for number in range(40):
        scene.shop.announce("billing", f"key{number % 8}")
        scene.network.run(1)
    scene.check_all_arrive()


def test_events_continue_when_the_second_of_two_lost_forwarders_is_back() -> None:
    scene = Scene()
    second = Forwarder(scene.network, "f2")
    scene.network.run_until(lambda: second.has(*scene.processes))
    scene.lose_forwarder()
    scene.publish_for(10)
    second.kill()
    scene.publish_for(25)
    restarted(second)
    scene.publish_for(5)
    scene.check_all_arrive()


def test_subscriber_that_lacks_the_other_forwarder_is_awaited_for_a_limited_time() -> None:
    scene = Scene()
    scene.network.cut("worker", "f2")
    second = Forwarder(scene.network, "f2")
    scene.network.run_until(lambda: second.has(scene.shop))
    scene.network.run(1)
    scene.lose_forwarder(20)
    scene.publish_for(25)
    scene.check_all_arrive()
    scene.lose_forwarder()
    scene.network.run(40)
    assert scene.shop.node.directory.agent_types("billing") == ()


def test_stopping_publisher_waits_for_the_forwarder() -> None:
    scene = Scene()
    scene.lose_forwarder(13)
    scene.publish_for(1)
    scene.network.run_until(lambda: scene.shop.lost(scene.worker), within_s=12.0)
    assert not scene.shop.node.is_quiet()
    scene.shop.retire(drain_s=20)
    scene.network.run_until(lambda: not scene.shop.alive, within_s=15.0)
    scene.check_all_arrive()


def test_events_are_dead_letters_if_their_publisher_stops_before_the_forwarder_is_back() -> None:
    scene = Scene()
    scene.lose_forwarder()
    scene.publish_for(12)
    scene.shop.retire(drain_s=2)
    scene.network.run(3)
    assert [message_id for _, message_id in scene.shop.dead] == list(scene.shop.meant_for)


def test_call_does_not_wait_for_the_forwarder() -> None:
    scene = Scene()
    scene.lose_forwarder()
    call = scene.shop.call(scene.worker)
    scene.network.run_until(lambda: call.outcome is not None, within_s=12.0)
    assert isinstance(call.outcome, e.CallFailure)
