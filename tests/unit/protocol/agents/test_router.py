"""The parts of ``protocol.agents`` put together, as a node sees them."""

from __future__ import annotations

from itertools import islice

from tests.unit.protocol.agents.wiring import Wiring, keys_at, node_id
from zmqagents.protocol.agents.router import _draws
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import Phase


def test_agents_that_are_active_here_are_listed(wiring: Wiring) -> None:
    one, two = wiring.join(1, ["worker"], pinned=["worker/p"]), wiring.join(2, ["worker"])
    keys = [key for key in keys_at(one, 3) if key != "worker/p"]
    for key in [*keys, "worker/p", *keys_at(two, 1)]:
        one.call(key)
    wiring.settle()
    assert sorted(one.node.agents.active()) == sorted(keys)


def test_moved_is_cached_if_it_names_a_member_and_otherwise_triggers_a_new_lookup(wiring: Wiring) -> None:
    caller, _, two = wiring.join(0), wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
    [key] = keys_at(two)
    router = caller.node.agents
    router.take(node_id(2), f.Moved(key, node_id(1)), wiring.now_s)
    assert router.locations.target(key) == node_id(1)
    router.take(node_id(1), f.Moved(key, node_id(9)), wiring.now_s)
    assert router.locations.target(key) == node_id(2)


def test_node_is_empty_once_nothing_migratable_is_left(wiring: Wiring) -> None:
    one, two = wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
    [key] = keys_at(one)
    one.slow.add(key)
    one.call(key)
    wiring.settle()
    empty = [one.node.agents.is_empty]
    one.become(Phase.LEAVING)
    empty.append(one.node.agents.is_empty)
    one.finish(key)
    empty.append(one.node.agents.is_empty)
    wiring.settle()
    empty.append(one.node.agents.is_empty)
    assert empty == [True, False, False, True]
    assert two.seen(key) == [""]


def test_agents_migrate_once_though_leaving_is_published_twice(wiring: Wiring) -> None:
    one, _ = wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
    [key] = keys_at(one)
    one.call(key)
    wiring.settle()
    one.become(Phase.LEAVING)
    one.become(Phase.LEAVING)
    wiring.settle()
    assert len(one.evicted) == 1


def test_random_draws_differ_between_nodes_and_are_below_one() -> None:
    mine, others = (list(islice(_draws(node_id(name)), 200)) for name in (1, 2))
    assert mine != others
    assert all(0 <= number < 1 for number in mine)
    assert 0.3 < sum(mine) / len(mine) < 0.7
