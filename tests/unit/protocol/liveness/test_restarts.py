"""Which new incarnation supersedes which older node."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.unit.protocol.builders import make_record, node_id
from zmqagents.protocol.effects import Superseded
from zmqagents.protocol.liveness.restarts import Restarts
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import Phase, Record


def life(name: str, started_ms: int, label: str = "shop", phase: Phase = Phase.ACTIVE) -> Record:
    return replace(make_record(name, phase=phase, label=label), started_ms=started_ms)


class Registry:
    """Lives as one node sees them."""

    def __init__(self, own: Record) -> None:
        self.state = NodeState(own, NodeLimits(), 0.0)
        self.buried: list[NodeId] = []
        self.lives = Restarts(self.state, lambda node_id, _now_s: self.buried.append(node_id))

    def joins(self, record: Record) -> None:
        self.lives.changed(MemberChange(MemberEvent.JOINED, record, None), 0.0)

    def is_gone(self, record: Record) -> None:
        self.lives.changed(MemberChange(MemberEvent.DIED, record, record), 0.0)


@pytest.fixture
def registry() -> Registry:
    return Registry(make_record("own", label="own"))


def test_later_incarnation_supersedes_the_older_one(registry: Registry) -> None:
    registry.joins(life("old", 1))
    registry.joins(life("new", 2))
    assert registry.buried == [node_id("old")]
    assert registry.state.effects == [Superseded(node_id("old"), node_id("new"), "shop")]


@pytest.mark.parametrize(
    ("older", "newer"),
    [
        (life("old", 2), life("new", 2)),
        (life("old", 3), life("new", 2)),
        (life("old", 0), life("new", 2)),
        (life("old", 1), life("new", 0)),
        (life("old", 1), life("new", 2, "other")),
        (life("old", 1, ""), life("new", 2, "")),
        (life("old", 1, phase=Phase.LEAVING), life("new", 2)),
    ],
    ids=["same time", "later", "older says no time", "newcomer says no time", "other id", "no id", "leaving"],
)
def test_unrelated_members_are_not_superseded(registry: Registry, older: Record, newer: Record) -> None:
    registry.joins(older)
    registry.joins(newer)
    assert registry.buried == []
    assert registry.state.effects == []


def test_older_one_that_refutes_its_death_is_not_superseded_again(registry: Registry) -> None:
    old, new = life("old", 1), life("new", 2)
    registry.joins(old)
    registry.joins(new)
    registry.is_gone(old)
    registry.joins(old)
    registry.is_gone(new)
    registry.joins(new)
    assert registry.buried == [node_id("old")]


def test_departed_member_is_not_superseded(registry: Registry) -> None:
    registry.joins(life("old", 1))
    registry.is_gone(life("old", 1))
    registry.joins(life("new", 2))
    assert registry.buried == []


def test_joining_process_supersedes_nobody() -> None:
    registry = Registry(make_record("own", phase=Phase.JOINING, label="own"))
    registry.joins(life("old", 1))
    registry.joins(life("new", 2))
    assert registry.buried == []


def test_superseded_process_notifies_the_application_and_stays() -> None:
    registry = Registry(life("own", 1))
    registry.joins(life("new", 2))
    assert registry.buried == []
    assert registry.state.effects == [Superseded(node_id("own"), node_id("new"), "shop")]
