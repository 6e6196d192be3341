"""Messages and agents among hosts that run different releases (SPEC.md section 8.10)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.unit.protocol.agents.wiring import Site, Wiring, active_at, keys_at
from tests.unit.protocol.builders import event, request
from zmqagents.protocol.agents.migration import MAX_ORDERED_S
from zmqagents.protocol.causality.ancestry import fingerprint
from zmqagents.protocol.causality.order import Waiter
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import AppVersion, Phase


def host(wiring: Wiring, name: int, classes: str, version=1, *, saves_state=True, **settings) -> Site:
    release = AppVersion(frozenset(["Text", *classes.split()]), version, saves_state)
    return wiring.join(name, ["worker"], release=release, **settings)


def call(site: Site, key: str, type_name: str = "Text") -> str:
    made = site.call(key, type_name, type_name=type_name)
    site.wiring.settle()
    return "".join(made.outcomes)


def key_at(home: int) -> str:
    """An agent whose home will be that host, once hosts 1 to 3 have joined."""
    probe = Wiring()
    sites = {name: probe.join(name, ["worker"]) for name in (1, 2, 3)}
    return keys_at(sites[home])[0]


@pytest.fixture
def caller(wiring: Wiring) -> Site:
    return wiring.join(0)


@pytest.mark.parametrize("home", [1, 2, 3])
@pytest.mark.parametrize("local", [False, True])
def test_agent_migrates_with_its_state_for_a_new_class_and_stays(wiring, caller, home, local):
    key, old = key_at(home), host(wiring, 1, "")
    call(caller, key)
    other, new = host(wiring, 2, ""), host(wiring, 3, "New")
    assert call(caller, key) == "1:Text"

    assert call(old if local else caller, key, "New") == "3:New"
    assert [call(site, key) for site in (caller, old, other, new)] == ["3:Text"] * 4
    assert new.seen(key)[:3] == ["Text", "Text", "New"]
    assert active_at(wiring, key) == [3]
    assert not other.handled


def test_new_agent_is_activated_on_a_host_that_handles_its_first_message(wiring, caller):
    old, new = host(wiring, 1, "Old", saves_state=False), host(wiring, 2, "New", saves_state=False)
    assert call(caller, keys_at(old)[0], "New") == "2:New"
    assert call(caller, keys_at(new)[0], "Old") == "1:Old"


def test_agent_that_would_lose_its_state_stays(wiring, caller):
    old, _ = host(wiring, 1, "", saves_state=False), host(wiring, 2, "New")
    [key] = keys_at(old)
    assert [call(caller, key, name) for name in ("Text", "New")] == ["1:Text", "1:New"]


def test_renamed_class_moves_an_agent_only_once(wiring, caller):
    old, _ = host(wiring, 1, "Old"), host(wiring, 2, "New")
    [key] = keys_at(old)
    assert [call(caller, key, name)[0] for name in ("Old", "New", "Old", "New")] == ["1", "2", "2", "2"]


def test_agent_returns_from_a_rolled_back_host_for_a_class_that_only_the_other_handles(wiring, caller):
    _, rolled_back = host(wiring, 1, "New"), host(wiring, 2, "")
    [key] = keys_at(rolled_back)
    assert [call(caller, key, name)[0] for name in ("Text", "New", "Text")] == ["2", "1", "1"]


def test_agent_passes_through_an_older_home_without_running_there(wiring, caller):
    key = key_at(1)
    oldest, _, newest = host(wiring, 1, ""), host(wiring, 2, "B"), host(wiring, 3, "C")
    assert call(caller, key, "B") == "2:B"
    caller.publish("c", key, type_name="C")
    caller.publish("text", key)
    wiring.settle()
    assert newest.seen(key) == ["B", "c", "text"]
    assert not oldest.handled


def test_agent_does_not_migrate_to_a_lower_state_version(wiring, caller):
    _, new = host(wiring, 1, "Old"), host(wiring, 2, "", 2)
    assert call(caller, keys_at(new)[0], "Old") == "2:Old"


def test_host_without_a_release_keeps_its_agents_and_attracts_none(wiring, caller):
    silent, announcing = wiring.join(1, ["worker"]), host(wiring, 2, "New")
    assert call(caller, keys_at(silent)[0], "New") == "1:New"
    assert call(caller, keys_at(announcing)[0], "Unknown") == "2:Unknown"


def test_agent_does_not_migrate_through_a_home_without_a_release(wiring, caller):
    key, _ = key_at(2), host(wiring, 1, "")
    call(caller, key)
    wiring.join(2, ["worker"]), host(wiring, 3, "New")
    assert call(caller, key, "New") == "1:New"


def test_catch_all_handler_attracts_what_nobody_else_handles(wiring, caller):
    old, _ = host(wiring, 1, ""), host(wiring, 2, "*")
    assert call(caller, keys_at(old)[0], "Unknown") == "2:Unknown"


def test_operation_is_routed_by_the_class_that_it_requires(wiring, caller):
    old, new = host(wiring, 1, ""), host(wiring, 2, "New")
    [key] = keys_at(old)
    frame = f.Agent(caller.node.pending.next_id(), f.Operation.RUN_MESSAGE, key, None, b"", None, f.Requirement("New"))
    caller.node.call(old.node_id, frame, caller.call("nobody/a"), None, wiring.now_s)
    wiring.settle()
    assert (active_at(wiring, key), old.handled) == ([new.name], [])


def test_rebalance_does_not_return_an_agent_to_an_older_home(wiring, caller):
    key = key_at(1)
    host(wiring, 1, "", policy="rebalance"), host(wiring, 2, "New", policy="rebalance")
    call(caller, key, "New")
    host(wiring, 3, "", policy="rebalance")
    wiring.pass_time(1)
    assert active_at(wiring, key) == [2]


@pytest.mark.parametrize("policy", ["round_robin", "random", "least_loaded", "local_first"])
def test_stateless_policy_chooses_among_the_hosts_that_handle_the_class(wiring, caller, policy):
    old = host(wiring, 1, "", policy=policy)
    host(wiring, 2, "New", policy=policy), host(wiring, 3, "New", policy=policy)
    for number in range(20):
        for sender in (caller, old):
            call(sender, "worker/a", "New")
            sender.publish(f"{sender.name} {number}", "worker/a", type_name="New")
    caller.node.publish([(old.node_id, replace(event("of an older release"), type_name="New"))])
    wiring.settle()
    assert {name for name, _, _ in wiring.log} == {2, 3}
    assert len(wiring.log) == 81


class TestBusyAgent:
    @pytest.fixture
    def busy(self, wiring, caller):
        old, new = host(wiring, 1, ""), host(wiring, 2, "New")
        [key] = keys_at(old)
        old.slow.add(key)
        call(caller, key)
        return old, new, key

    def test_events_stay_behind_one_that_needs_the_new_host(self, wiring, caller, busy):
        old, new, key = busy
        caller.publish("new", key, type_name="New")
        caller.publish("later", key)
        new.publish("of another publisher", key)
        wiring.pass_time(10)
        old.finish(key, 2)
        wiring.settle()
        assert new.seen(key) == ["Text", "of another publisher", "new", "later"]

    def test_handler_that_waits_for_a_later_event_gets_it_in_the_end(self, wiring, caller, busy):
        old, _, key = busy
        caller.publish("new", key, type_name="New")
        caller.publish("awaited", key)
        for _ in range(30):
            wiring.now_s += MAX_ORDERED_S / 10
            wiring.pass_time(0.05)
        assert old.seen(key) == ["Text", "awaited"]

    def test_call_stays_behind_the_event_that_caused_it(self, wiring, caller, busy):
        old, _, key = busy
        stamp = caller.node.order.stamp(None, b"")
        caller.node.deliver(replace(event("new", [key]), type_name="New", stamp=stamp), wiring.now_s)
        frame = replace(request(caller.node.pending.next_id(), key), cause=f.CausalPast(b"", (stamp,)))
        caller.node.call(old.node_id, frame, None, None, wiring.now_s)
        wiring.pass_time(10)
        assert old.seen(key) == ["Text"]

    def test_message_that_arrived_before_its_cause_is_handed_back(self, wiring, caller, busy):
        old, _, key = busy
        stamp = caller.node.order.stamp(None, fingerprint(key))
        waiter = Waiter(key, (stamp,), None, wiring.now_s, lambda: None, redirectable=True)
        old.node.order.hold(waiter)
        caller.node.deliver(replace(event("new", [key]), type_name="New", stamp=stamp), wiring.now_s)
        wiring.pass_time(1)
        assert waiter.redirected

    def test_job_stays_behind_one_that_needs_the_new_host(self, wiring, caller, busy):
        old, _, key = busy
        for type_name in ("New", "Text"):
            call_id, requires = caller.node.pending.next_id(), f.Requirement(type_name)
            frame = f.Agent(call_id, f.Operation.RUN_MESSAGE, key, None, b"job", None, requires)
            caller.node.call(old.node_id, frame, None, None, wiring.now_s)
        wiring.pass_time(10)
        assert old.seen(key) == ["Text"]

    def test_nested_call_of_a_running_handler_causes_no_migration(self, wiring, caller, busy):
        old, _, key = busy
        old.node.agents.chains.join(key, 7)
        caller.call(key, "calls back", chain=7, type_name="New")
        wiring.settle()
        assert old.seen(key) == ["Text", "calls back"]

    def test_migration_is_cancelled_when_the_new_host_goes(self, wiring, caller, busy):
        old, new, key = busy
        call(caller, key, "New")
        wiring.die(new)
        assert old.seen(key) == ["Text", "New"]
        assert not old.node.agents.is_migrating

    def test_leaving_host_holds_a_class_that_only_another_handles(self, wiring, caller, busy):
        old, _, key = busy
        old.become(Phase.LEAVING)
        held = caller.call(key, "new", type_name="New")
        wiring.pass_time(10)
        old.finish(key)
        wiring.settle()
        assert held.outcomes == ["2:new"]

    def test_agent_whose_state_cannot_be_saved_stays_for_good(self, wiring, caller, busy):
        old, _, key = busy
        old.stuck_packing.add(key)
        call(caller, key, "New")
        old.finish(key)
        assert old.node.agents.abort_migration(key)
        call(caller, key, "New")
        assert old.seen(key) == ["Text", "New", "New"]

    def test_state_version_that_no_host_has_causes_no_migration(self, busy):
        old, _, key = busy
        assert not old.node.agents.require_state_version(key, 2)
        assert old.node.agents.is_active(key)


def test_events_that_were_admitted_follow_a_state_of_a_higher_version_in_order(wiring, caller):
    key, old = key_at(2), host(wiring, 1, "")
    old.slow.add(key)
    for text in "ab":
        caller.publish(text, key)
    wiring.settle()
    middle, newest = host(wiring, 2, "", 2), host(wiring, 3, "", 3)
    assert old.node.agents.require_state_version(key, 3)
    caller.publish("c", key)
    wiring.pass_time(10)
    del old.agents[key]
    for rank, running in reversed(list(enumerate(old.running))):
        assert old.node.agents.hand_back(running.peer, running.pending_ack, running.frame, rank)
    wiring.settle()
    assert (newest.seen(key), middle.handled) == (["a", "b", "c"], [])
