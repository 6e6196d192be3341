"""Which earlier events a handler's messages must not overtake (SPEC.md section 8.9)."""

from tests.unit.protocol.builders import node_id
from zmqagents.protocol.causality.ancestry import Ancestry, audience_of, origin_of
from zmqagents.protocol.wire.frames import CausalPast, Stamp

ORIGIN = origin_of(node_id("own"))


def stamp(number, recipient):
    return Stamp(node_id("own"), b"", number, audience_of([recipient]))


def test_handlers_event_follows_its_earlier_one_only_if_that_has_other_recipients():
    ancestry = Ancestry(ORIGIN, "worker/own", None, None)
    ancestry.publish(stamp(1, "worker/a"))
    assert ancestry.publish(stamp(2, "worker/a")).after == ()
    assert ancestry.publish(stamp(3, "worker/b")).after == (stamp(2, "worker/a"),)


def test_inherited_stamp_replaces_only_the_publishers_earlier_one_with_the_same_recipients():
    cause = CausalPast(ORIGIN, (stamp(1, "worker/a"), stamp(2, "worker/b")))
    ancestry = Ancestry(ORIGIN, "worker/own", cause, stamp(3, "worker/b"))
    assert ancestry.cause().after == (stamp(1, "worker/a"), stamp(3, "worker/b"))
