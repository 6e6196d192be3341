"""An event that is redelivered after a lost link is handled once."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.unit.protocol.agents.wiring import Site, Wiring, key_that_goes, node_id
from tests.unit.protocol.builders import event
from zmqagents.protocol.agents.activations import ActivationState, HeldMessage
from zmqagents.protocol.agents.duplicates import MAX_COPIES, REMEMBERED_S, DuplicateFilter
from zmqagents.protocol.effects import EventFinished
from zmqagents.protocol.link.events import Origin, PendingAck
from zmqagents.protocol.wire.records import Phase


@pytest.fixture
def sites(wiring: Wiring) -> tuple[Site, Site, Site, str]:
    """A publisher, a host that has a slow agent, and the agent's home, which forwards its events."""
    publisher, host = wiring.join(0), wiring.join(1, ["worker"])
    key = key_that_goes(host, node_id(2))
    host.call(key, "first")
    host.slow.add(key)
    home = wiring.join(2, ["worker"])
    publisher.node.agents.locations.forget(key)
    return publisher, host, home, key


@pytest.mark.parametrize("first_to_know", ["publisher", "host"])
def test_event_is_handled_once_though_its_forwarder_is_lost(
    wiring: Wiring, sites: tuple[Site, Site, Site, str], first_to_know: str
) -> None:
    publisher, host, home, key = sites
    publisher.publish("e", key)
    wiring.settle()
    wiring.kill(home)
    for site in (publisher, host) if first_to_know == "publisher" else (host, publisher):
        wiring.bury(site, home)
        wiring.settle()
    wiring.pass_time(0.5)
    assert (host.seen(key), publisher.node.unfinished_events) == (["first", "e"], 1)
    host.finish(key)
    wiring.settle()
    assert (host.seen(key), publisher.node.unfinished_events) == (["first", "e"], 0)


def test_redelivered_event_goes_to_the_next_home_if_its_handler_is_interrupted(
    wiring: Wiring, sites: tuple[Site, Site, Site, str]
) -> None:
    publisher, host, home, key = sites
    publisher.publish("e", key)
    wiring.settle()
    wiring.die(home)
    wiring.pass_time(0.5)
    successor = wiring.join(3, ["worker"])
    host.node.event_cut_off(key)
    wiring.die(host)
    wiring.pass_time(0.5)
    assert successor.seen(key) == ["e"]
    assert publisher.node.unfinished_events == 0


def test_own_event_that_was_sent_back_is_handled_once(wiring: Wiring, sites: tuple[Site, Site, Site, str]) -> None:
    _, host, home, key = sites
    host.node._traffic._send_event(home.node_id, event("e", [key], "e"), None)
    host.work()
    wiring.settle()
    wiring.die(home)
    wiring.pass_time(0.5)
    assert host.seen(key) == ["first", "e"]
    host.finish(key)
    assert not host.node.agents.arrivals.duplicates.copies


def test_same_message_id_on_another_topic_is_another_event(wiring: Wiring, sites: tuple[Site, Site, Site, str]) -> None:
    publisher, host, home, key = sites
    publisher.publish("e", key)
    wiring.settle()
    home.node.deliver(replace(event("e", [key], "other"), topic_source="other"), wiring.now_s)
    home.work()
    wiring.settle()
    assert host.seen(key) == ["first", "e", "other"]


@pytest.mark.parametrize("ended", [False, True])
def test_forwarded_event_that_arrives_after_its_copy_is_not_handled_again(
    wiring: Wiring, sites: tuple[Site, Site, Site, str], *, ended: bool
) -> None:
    publisher, host, home, key = sites
    wiring.hold(home, host)
    publisher.publish("e", key)
    wiring.settle()
    wiring.bury(publisher, home)
    wiring.settle()
    assert host.seen(key) == ["first", "e"]
    if ended:
        host.finish(key)
    wiring.release(home, host)
    wiring.settle()
    assert host.seen(key) == ["first", "e"]
    if not ended:
        assert home.node.unfinished_events == 1
        host.finish(key)
    wiring.settle()
    assert home.node.unfinished_events == publisher.node.unfinished_events == 0


def test_copy_that_comes_when_the_handler_has_ended_is_done_at_once(
    wiring: Wiring, sites: tuple[Site, Site, Site, str]
) -> None:
    publisher, host, home, key = sites
    publisher.publish("e", key)
    wiring.settle()
    wiring.kill(home)
    host.finish(key)
    wiring.bury(publisher, home)
    wiring.bury(host, home)
    wiring.settle()
    assert (host.seen(key), publisher.node.unfinished_events) == (["first", "e"], 0)


@pytest.mark.parametrize("ended", [False, True])
def test_event_is_handled_once_though_the_link_between_two_live_nodes_is_lost(wiring: Wiring, *, ended: bool) -> None:
    publisher, host = wiring.join(0), wiring.join(1, ["worker"])
    host.slow.add("worker/a")
    publisher.publish("e", "worker/a")
    wiring.settle()
    if ended:
        wiring.hold(publisher, host)
        host.finish("worker/a")
    wiring.reset(publisher, host)
    wiring.release(publisher, host)
    wiring.pass_time(0.5)
    assert publisher.node.unfinished_events == (0 if ended else 1)
    host.finish("worker/a")
    wiring.settle()
    assert (host.seen("worker/a"), publisher.node.unfinished_events) == (["e"], 0)


def test_own_event_sent_back_after_its_copy_is_not_handled_again(
    wiring: Wiring, sites: tuple[Site, Site, Site, str]
) -> None:
    _, host, home, key = sites
    host.node._traffic._send_event(home.node_id, event("e", [key], "e"), None)
    host.work()
    wiring.settle(until=lambda: home.node.unfinished_events == 1)
    wiring.reset(host, home)
    wiring.pass_time(0.5)
    host.finish(key)
    wiring.settle()
    assert (host.seen(key), home.node.unfinished_events) == (["first", "e"], 0)


def test_first_copy_that_comes_last_is_not_handled(wiring: Wiring, sites: tuple[Site, Site, Site, str]) -> None:
    publisher, host, home, key = sites
    publisher.node.agents.locations.learn(key, host.node_id)
    wiring.hold(publisher, host)
    publisher.publish("e", key)
    publisher.node.agents.locations.learn(key, home.node_id)
    publisher.node._state.reset_link(publisher.node._state.peer(host.node_id))
    wiring.settle()
    assert host.seen(key) == ["first", "e"]
    wiring.release(publisher, host)
    wiring.settle()
    assert host.seen(key) == ["first", "e"]


def test_copies_beyond_the_limit_are_handled() -> None:
    finished: list[Origin] = []
    repeats, origin = DuplicateFilter(lambda copy, _: finished.append(copy)), Origin(node_id(1), PendingAck(1), 0)
    first, second = PendingAck(1), PendingAck(1)
    again = replace(event("e"), losses=1)
    repeats.started(first, event("e"), "worker/a")
    copies = [repeats.is_copy(again, "worker/a", origin) for _ in range(MAX_COPIES + 1)]
    assert copies == [True] * MAX_COPIES + [False]
    repeats.started(second, again, "worker/a")
    repeats.ended(second, "worker/a")
    repeats.ended(first, "worker/a")
    assert finished == [origin] * MAX_COPIES


def test_finished_events_are_evicted_by_count_and_age() -> None:
    repeats = DuplicateFilter(lambda *_: None, limit=2)

    def known() -> list[str]:
        return [number for number in "12345" if repeats.is_copy(replace(event(number), hops=1), "worker/a", None)]

    for number in range(1, 6):
        pending_ack = PendingAck(1)
        repeats.started(pending_ack, event(str(number)), "worker/a")
        pending_ack.finish()
        repeats.tick(1.0)
    assert known() == ["3", "4", "5"]
    repeats.tick(1.0 + REMEMBERED_S)
    assert known() == ["5"]
    repeats.tick(1.0 + 2 * REMEMBERED_S)
    assert known() == []


def test_event_is_remembered_as_long_as_its_handler_runs() -> None:
    repeats = DuplicateFilter(lambda *_: None)
    repeats.started(PendingAck(1), event("e"), "worker/a")
    for minutes in range(10):
        repeats.tick(minutes * REMEMBERED_S)
    assert repeats.is_copy(replace(event("e"), losses=1), "worker/a", None)


def test_redelivered_events_are_evicted_by_count_and_age() -> None:
    repeats = DuplicateFilter(lambda *_: None, limit=2)
    for number in "123":
        repeats.is_copy(replace(event(number), losses=1), "worker/a", None)
    assert len(repeats.resent) == 1
    repeats.tick(REMEMBERED_S)
    assert not repeats.resent


def test_event_is_forgotten_though_one_of_its_agents_never_got_it(wiring: Wiring) -> None:
    publisher, host = wiring.join(0), wiring.join(1, ["worker"])
    publisher.publish("e", "worker/a")
    wiring.settle()
    activations, repeats = host.node.agents.activations, host.node.agents.arrivals.duplicates
    pending_ack = PendingAck(2)
    repeats.started(pending_ack, event("both", ["worker/a", "worker/b"]), "worker/a")
    pending_ack.finish()
    awaited = activations.add("worker/b", ActivationState.AWAITED)
    activations.hold(awaited, HeldMessage(publisher.node_id, pending_ack, event("both", ["worker/b"]), wiring.now_s))
    wiring.reset(host, publisher)
    for minutes in (1, 2):
        repeats.tick(wiring.now_s + minutes * REMEMBERED_S)
    assert not repeats.is_copy(replace(event("both"), losses=1), "worker/a", None)


@pytest.mark.parametrize("is_own", [False, True])
def test_copy_follows_an_original_that_is_handed_back(wiring: Wiring, monkeypatch, *, is_own: bool) -> None:
    publisher, host, other = wiring.join(0), wiring.join(1, ["worker"]), wiring.join(3)
    key, finished = "worker/a", []
    perform = Site._perform
    monkeypatch.setattr(
        Site, "_perform", lambda site, one: finished.append(site) if type(one) is EventFinished else perform(site, one)
    )
    host.slow.add(key)
    original = replace(event("e", [key], "e"), token="token")
    holder = host if is_own else other
    for site, frame in ((publisher, original), (holder, replace(original, losses=1))):
        site.node.deliver(frame, wiring.now_s)
        site.work()
        wiring.settle()
    successor = wiring.join(2, ["worker"])
    host.become(Phase.LEAVING)
    wiring.settle()
    assert not finished

    [running] = host.running
    host.running.clear()
    assert host.node.agents.hand_back(running.peer, running.pending_ack, running.frame, 0)
    host.work()
    wiring.pass_time(1)
    assert successor.seen(key) == ["e", "e"]  # its state has the start of the first handler
    assert len(finished) == 2
    assert {*finished} == {publisher, holder}
