"""No event overtakes its causes, and no cascade is considered finished while it runs."""

from __future__ import annotations

import math

from tests.simulation.invariants.base import Invariant


def is_excused(run, event, at_s):
    """Whether the event may come late: its publisher was gone by then, or a link was lost with it.

    By docs/events.md, "the wait ends if the publisher is lost". Once a fault has struck that makes a live process
    look dead, that may be any publisher.
    """
    if run.deceptive_from_s <= at_s or event.publisher.ended_s <= at_s:
        return True
    return any(event.message_id in process.sent_anew for process in run.lives)


class CausesFirst(Invariant):
    """An agent starts an event before any of its descendants. Under any faults, no wait lasts until its timeout."""

    name = "causes first"

    def check_end(self):
        for event in self.run.cascades.values():
            for key, at_s in event.started.items():
                for cause in event.ancestors:
                    if cause.started.get(key, 0.0) > at_s and not is_excused(self.run, cause, at_s):
                        raise self.fail(f"{key} started {event.message_id} before its cause {cause.message_id}")
        for process in self.run.alive:
            if process.overdue or len(process.node.order):
                raise self.fail(f"{process.name} holds {len(process.node.order)} events; timed out: {process.overdue}")


class IdleMeansOver(Invariant):
    """A wait ends after the last handler of its cascade. Under any faults, it does end."""

    name = "idle means over"

    def check_end(self):
        for event in self.run.cascades.values():
            line = [*event.ancestors, event]
            root = line[0]
            if root.idle_s == math.inf and root.publisher.is_active:
                raise self.fail(f"{root.publisher.name} still waits for {root.message_id}")
            late = next((one for one in line if one.ended_s > root.idle_s), None)
            if late is not None and (self.run.gentle or not is_excused(self.run, late, root.idle_s)):
                raise self.fail(f"{late.message_id} was handled after {root.message_id} was taken to be over")
