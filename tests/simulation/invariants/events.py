"""Events arrive once and in order, and none vanishes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from tests.simulation.invariants.base import BrokenInvariantError, Invariant, Run, is_keyed
from tests.simulation.topics import TopicProcess
from zmqagents.protocol.wire.ids import AgentKey, NodeId


class EventOrder(Invariant):
    """An agent handles each event once, and those of one publisher in order.

    The exception is an event that was resent because a link was lost while it was unfinished. Another process may
    handle it again, and after later events that were not lost. Under gentle faults there are no exceptions.
    """

    name = "event order"

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._read: Counter[NodeId] = Counter()
        self._heard: dict[tuple[AgentKey, str], set[str]] = {}
        """The processes that handled each event."""
        self._last: dict[tuple[AgentKey, str], int] = {}
        """By agent and publisher: the number of the last event that was handled for the first time."""

    def check(self) -> None:
        new: list[tuple[float, str, AgentKey, str]] = []
        for process in self.run.lives:
            for at_s, key, message_id in process.hearings[self._read[process.node_id] :]:
                new.append((at_s, process.name, key, message_id))
            self._read[process.node_id] = len(process.hearings)
        for _, where, key, message_id in sorted(new, key=lambda hearing: hearing[0]):
            self._check_one(where, key, message_id)

    def _check_one(self, where: str, key: AgentKey, message_id: str) -> None:
        before = self._heard.setdefault((key, message_id), set())
        if before:
            if where in before or not self._excused(message_id):
                raise self.fail(f"{key} at {where} heard {message_id} again")
            before.add(where)
            return
        before.add(where)
        if not is_keyed(key):
            return
        event, _, publisher = message_id.partition("@")
        number = int(event.strip("abcdefghijklmnopqrstuvwxyz"))
        last = self._last.get((key, publisher), -1)
        if number < last and not self._excused(message_id):
            raise self.fail(f"{key} at {where} heard {message_id} after number {last}")
        self._last[key, publisher] = max(number, last)

    def _excused(self, message_id: str) -> bool:
        return not self.run.gentle and any(message_id in process.sent_anew for process in self.run.lives)

    def check_end(self) -> None:
        self.check()


class NoEventLost(Invariant):
    """Every event published by a live process was handled by each recipient, or is a known dead letter."""

    name = "no event lost"

    def check_end(self) -> None:
        ended = {(key, message_id) for process in self.run.lives for key, message_id in process.dead}
        ended |= {(key, message_id) for process in self.run.lives for _, key, message_id in process.hearings}
        for publisher in (life for life in self.run.lives if life.alive):
            for message_id, keys in publisher.published.items():
                for key in keys:
                    if (key, message_id) not in ended:
                        raise self.fail(f"{message_id} did not reach {key}, and nobody said so")


def check_accepted_events_arrive(processes: Sequence[TopicProcess]) -> None:
    """Between live processes, each accepted event is handled once and in order, whatever happens to their forwarders.

    Only an event that has waited for ``reach_wait_s`` may be a dead letter instead. Raises BrokenInvariantError.
    """
    name = "accepted events arrive"
    hearings = sorted((hearing for one in processes for hearing in one.hearings), key=lambda hearing: hearing.at_s)
    for publisher in processes:
        for key in sorted(set(publisher.meant_for.values())):
            accepted = [message_id for message_id, meant_for in publisher.meant_for.items() if meant_for == key]
            arrived = [one.message_id for one in hearings if one.key == key and one.message_id in publisher.meant_for]
            handled = set(arrived)
            if arrived != [message_id for message_id in accepted if message_id in handled]:
                raise BrokenInvariantError(name, f"{key} heard events twice or out of order: {arrived}")
            for message_id in accepted:
                if message_id not in handled and message_id not in publisher.overdue:
                    raise BrokenInvariantError(name, f"{message_id} did not reach {key}")
