"""Events in flight use one route at a time, stay in order, and finish."""

from __future__ import annotations

from dataclasses import replace as with_fields

from msgspec.structs import replace

from tests.unit.protocol.agents.wiring import QUIET, Site, Wiring, key_that_goes, keys_at, node_id
from tests.unit.protocol.builders import event
from zmqagents.protocol.agents.activations import ActivationState
from zmqagents.protocol.agents.event_order import FREE_HOPS, MAX_LOSSES
from zmqagents.protocol.agents.locations import NOWHERE
from zmqagents.protocol.link.events import EventLimits, Origin, PendingAck
from zmqagents.protocol.wire.bounds import MAX_EVENT_HOPS
from zmqagents.protocol.wire.frames import Event
from zmqagents.protocol.wire.records import Phase


def settled(wiring: Wiring) -> tuple[Site, Site, Site, str]:
    """A publisher, a host that has an agent, and the agent's home, which is another."""
    caller, one = wiring.join(0), wiring.join(1, ["worker"])
    key = key_that_goes(one, node_id(2))
    one.call(key, "first")
    two = wiring.join(2, ["worker"])
    caller.node.agents.locations.forget(key)
    return caller, one, two, key


def test_event_is_forwarded_and_finished_for_its_publisher_only_when_its_handler_has_ended(wiring: Wiring) -> None:
    caller, one, two, key = settled(wiring)
    one.slow.add(key)
    caller.publish("e", key)
    wiring.settle()
    assert one.seen(key) == ["first", "e"]
    before = (two.node.agents.routes.forwarded, two.node.agents.is_empty, caller.node.unfinished_events)
    one.finish(key)
    wiring.settle()
    after = (two.node.agents.routes.forwarded, two.node.agents.is_empty, caller.node.unfinished_events)
    assert (before, after) == ((1, False, 1), (0, True, 0))


def test_event_too_large_for_the_node_that_has_its_agent_is_a_dead_letter_and_costs_no_link(wiring: Wiring) -> None:
    caller, one, two, key = settled(wiring)
    one.node.publish_record(replace(one.node.record, max_payload_bytes=1))
    one.work()
    wiring.settle()
    session = two.node._state.peers[one.node_id].link.session
    caller.publish("large", key)
    wiring.settle()
    assert one.seen(key) == ["first"]
    assert [reason for _, reason in two.dead] == ["it has 5 bytes, over that process's max_message_bytes=1"]
    assert caller.node.unfinished_events == 0
    assert two.node._state.peers[one.node_id].link.session == session


def test_event_waits_while_an_earlier_one_is_unfinished_on_the_old_route(wiring: Wiring) -> None:
    caller, one, _, key = settled(wiring)
    one.slow.add(key)
    caller.publish("a", key)
    wiring.settle()
    assert caller.node.agents.locations.target(key) == one.node_id
    caller.publish("b", key)
    wiring.settle()
    assert one.seen(key) == ["first", "a"]
    assert caller.node.unfinished_events == 2
    one.finish(key)
    wiring.settle()
    assert one.seen(key) == ["first", "a", "b"]


def test_events_of_other_publishers_do_not_wait_for_the_old_route(wiring: Wiring) -> None:
    caller, one, two, key = settled(wiring)
    one.slow.add(key)
    caller.publish("a", key)
    wiring.settle()
    wiring.join(3).publish("b", key)
    two.publish("c", key)
    wiring.settle()
    assert sorted(one.seen(key)) == ["a", "b", "c", "first"]


def test_one_event_for_several_agents_is_finished_when_all_have_ended_wherever_they_are(wiring: Wiring) -> None:
    caller, one, two, away = settled(wiring)
    [here] = keys_at(two, 1) if keys_at(two, 1) != [away] else keys_at(two, 2)[1:]
    one.slow.add(away)
    caller.publish_together("e", away, here)
    wiring.settle()
    assert two.seen(here) == ["e"]
    assert one.seen(away) == ["first", "e"]
    assert caller.node.unfinished_events == 1
    one.finish(away)
    wiring.settle()
    assert caller.node.unfinished_events == 0


def test_event_that_two_nodes_would_send_each_other_is_delivered(wiring: Wiring) -> None:
    one, two, three = wiring.join(1), wiring.join(2), wiring.join(3, ["worker"])
    one.node.agents.locations.learn("worker/a", two.node_id)
    two.node.agents.locations.learn("worker/a", one.node_id)
    for text in "abc":
        one.publish(f"1{text}", "worker/a")
        two.publish(f"2{text}", "worker/a")
    wiring.settle()
    seen = three.seen("worker/a")
    assert [text for text in seen if text[0] == "1"] == ["1a", "1b", "1c"]
    assert [text for text in seen if text[0] == "2"] == ["2a", "2b", "2c"]
    assert one.node.unfinished_events == two.node.unfinished_events == 0


def test_event_that_comes_back_does_not_wait_for_itself(wiring: Wiring) -> None:
    one, two = wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
    three = wiring.join(3, ["worker"], phase=Phase.JOINING)
    wiring.hold(two, three)
    three.become(Phase.ACTIVE)
    wiring.settle()
    two.become(Phase.LEAVING)  # and takes node 1 for the only host
    wiring.settle()
    [key] = keys_at(three)
    one.node.agents.locations.learn(key, two.node_id)
    for text in "ab":
        one.publish(text, key)
    wiring.settle(lambda: two.node.agents.routes.forwarded == 2)
    wiring.release(two, three)
    wiring.settle()
    assert three.seen(key) == ["a", "b"]
    assert one.node.unfinished_events == 0


def test_event_keeps_its_order_when_the_agent_migrates_to_its_forwarder(wiring: Wiring) -> None:
    caller, one, two, key = settled(wiring)
    one.slow.add(key)
    one.call(key, "running")
    one.become(Phase.LEAVING)
    caller.publish("a", key)
    wiring.settle()  # it waits at node 1 now, and comes back from there behind the agent
    caller.node.agents.locations.learn(key, two.node_id)
    caller.publish("b", key)
    wiring.hold(caller, two)
    one.finish(key)
    wiring.settle(lambda: two.state(key) is ActivationState.ACTIVE)
    while wiring.wires[caller.node_id, two.node_id]:
        wiring.deliver((caller.node_id, two.node_id))
    wiring.release(caller, two)
    wiring.settle()
    assert two.seen(key) == ["first", "running", "a", "b"]
    assert caller.node.unfinished_events == 0


def test_event_returning_by_the_same_route_does_not_wait_but_its_successors_do(wiring: Wiring) -> None:
    caller, one, two = wiring.join(0), wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
    routes, locations = caller.node.agents.routes, caller.node.agents.locations
    sent: list[tuple[bytes, str]] = []

    def send(node_id: bytes, event: Event, origin: Origin | None) -> bool:
        sent.append((node_id, event.message_id))
        return True

    routes._send = send
    locations.learn("worker/a", one.node_id)
    routes.forward(event("e"), Origin(two.node_id, PendingAck(1), 0))
    locations.learn("worker/a", two.node_id)
    routes.forward(event("later"), Origin(two.node_id, PendingAck(1), 0))
    routes.forward(replace(event("e"), hops=2), Origin(two.node_id, PendingAck(1), 2))
    assert sent == [(one.node_id, "e"), (two.node_id, "e")]
    assert routes.waiting == 1


def test_unfinished_events_of_a_lost_node_go_to_the_next_one_in_order(wiring: Wiring) -> None:
    caller, one, two = wiring.join(0), wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
    [key] = keys_at(two)
    two.slow.add(key)
    for text in "abc":
        caller.publish(text, key)
    wiring.settle()
    caller.node.agents.locations.learn(key, one.node_id)
    caller.publish("d", key)
    wiring.die(two)
    wiring.pass_time(0.5)
    assert one.seen(key) == ["a", "b", "c", "d"]
    assert caller.node.unfinished_events == 0


def test_event_forwarded_too_often_is_dead_lettered_and_finished_for_its_sender(wiring: Wiring) -> None:
    caller, one, two = wiring.join(0), wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
    [key] = keys_at(two)
    tired = replace(event("e", [key], "e"), hops=MAX_EVENT_HOPS)
    caller.node._traffic._send_event(one.node_id, tired, None)
    caller.work()
    wiring.settle()
    [(message_id, reason)] = one.dead
    assert message_id == "e"
    assert reason.startswith("it was forwarded too often")
    assert caller.node.unfinished_events == 0
    assert not two.handled


def test_events_that_have_made_many_hops_pause_in_order(wiring: Wiring) -> None:
    caller, one, two = wiring.join(0), wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
    [key] = keys_at(two)
    for text in "ab":
        caller.node._traffic._send_event(one.node_id, replace(event(text, [key], text), hops=FREE_HOPS), None)
    caller.work()
    wiring.settle()
    assert not two.handled
    wiring.pass_time(1.0)
    assert (two.seen(key), caller.node.unfinished_events) == (["a", "b"], 0)


def test_publisher_that_leaves_sends_the_events_that_wait_for_a_slow_one(wiring: Wiring) -> None:
    caller, one, two = wiring.join(0), wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
    [key] = keys_at(two)
    two.slow.add(key)
    caller.node.agents.locations.learn(key, one.node_id)
    for text in "ab":
        caller.publish(text, key)
        wiring.settle()
    assert two.seen(key) == ["a"]
    caller.node.agents.refuse_events()
    caller.work()
    wiring.settle()
    assert two.seen(key) == ["a", "b"]


def test_event_dead_lettered_after_max_link_resets(wiring: Wiring) -> None:
    """As it may be what ends each process that handles it."""
    caller, host = wiring.join(0), wiring.join(1, ["worker"])
    host.slow.add("worker/a")
    caller.publish("e", "worker/a")
    wiring.settle()
    for number in range(2, MAX_LOSSES + 3):
        assert (host.seen("worker/a"), caller.dead) == (["e"], [])
        successor = wiring.join(number, ["worker"])
        successor.slow.add("worker/a")
        wiring.die(host)
        wiring.pass_time(0.5)
        host = successor
    assert caller.dead == [("e", "the link with its home was lost each time")]


def test_event_has_no_route_when_the_last_host_is_gone(wiring: Wiring) -> None:
    caller, one = wiring.join(0), wiring.join(1, ["worker"])
    one.slow.add("worker/a")
    caller.publish("a", "worker/a")
    wiring.settle()
    wiring.die(one)
    caller.publish("b", "worker/a")
    assert caller.dead == [("a", "no process hosts its type"), ("b", "no process hosts its type")]
    assert not caller.node.agents.routes.flows


PATIENT = with_fields(QUIET, host_wait_s=5.0, events=EventLimits(window_events=3))


def test_events_wait_for_the_next_host_in_order_when_the_last_one_dies(wiring: Wiring) -> None:
    caller, one = wiring.join(0, limits=PATIENT), wiring.join(1, ["worker"])
    one.slow.add("worker/a")
    caller.publish("a", "worker/a")
    caller.publish("b", "worker/a")
    wiring.settle()
    wiring.die(one)
    caller.publish("c", "worker/a")
    wiring.pass_time(4.0)
    assert caller.node.unfinished_events == 3
    two = wiring.join(2, ["worker"])
    wiring.pass_time(0.1)
    caller.publish("d", "worker/a")
    wiring.settle()
    assert two.seen("worker/a") == ["a", "b", "c", "d"]
    assert (caller.dead, caller.node.unfinished_events, caller.node.agents.is_empty) == ([], 0, True)


def test_events_published_while_the_only_host_leaves_wait_for_its_restart(wiring: Wiring) -> None:
    caller, one = wiring.join(0, limits=PATIENT), wiring.join(1, ["worker"])
    one.slow.add("worker/a")
    caller.publish("a", "worker/a")
    wiring.settle()
    one.become(Phase.LEAVING)
    wiring.settle()
    caller.publish("b", "worker/a")
    one.finish("worker/a")
    wiring.settle()
    assert one.seen("worker/a") == ["a"]
    two = wiring.join(2, ["worker"])
    wiring.pass_time(0.1)
    assert two.handled == [("worker/a", "b")]


def test_event_is_dead_lettered_when_no_host_appears_in_time(wiring: Wiring) -> None:
    caller = wiring.join(0, limits=PATIENT)
    caller.publish("a", "worker/a")
    wiring.pass_time(3.0)
    caller.publish("b", "worker/a")
    wiring.pass_time(2.5)
    assert caller.dead == [("a", "no process has hosted its type for 5 s")]
    caller.node.leave()
    caller.work()
    assert caller.dead[1:] == [("b", "the process that published it has stopped")]
    assert not caller.node.agents.routes.flows


def test_time_that_a_publisher_slept_does_not_count(wiring: Wiring) -> None:
    caller = wiring.join(0, limits=PATIENT)
    wiring.pass_time(0.1)
    caller.publish("a", "worker/a")
    wiring.now_s += 60.0
    wiring.pass_time(2.0)
    assert not caller.dead


def test_publisher_waits_when_too_many_events_wait_for_a_host(wiring: Wiring) -> None:
    caller, other = wiring.join(0, limits=PATIENT), wiring.join(1, ["clerk"])
    for number in range(3):
        assert caller.node.can_publish(NOWHERE)
        caller.publish(str(number), f"worker/{number}")
    assert not caller.node.can_publish(NOWHERE)
    assert caller.node.can_publish(other.node_id)
    wiring.pass_time(5.5)
    assert caller.node.can_publish(NOWHERE)


def test_forwarder_keeps_what_it_forwards_when_the_publisher_is_gone(wiring: Wiring) -> None:
    caller, one, two, key = settled(wiring)
    one.slow.add(key)
    caller.publish("e", key)
    wiring.settle()
    wiring.die(caller)
    one.finish(key)
    wiring.settle()
    assert two.node.agents.is_empty
    assert one.seen(key) == ["first", "e"]


def test_forwarder_has_nothing_left_when_an_event_has_found_its_next_home(wiring: Wiring) -> None:
    caller, one, two, key = settled(wiring)
    one.slow.add(key)
    caller.publish("e", key)
    wiring.settle()
    assert not two.node.agents.is_empty
    wiring.die(one)
    wiring.pass_time(0.5)
    assert two.seen(key) == ["e"]
    assert two.node.agents.is_empty
