"""State store invariants: no confirmed change is lost, none is applied twice, and no stale state is used.

The state of an agent is the list of the messages that it has handled.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator

from tests.simulation.application import READ
from tests.simulation.clients import AgentCall
from tests.simulation.invariants.base import Invariant, Run
from tests.simulation.persistence import PersistentProcess, agent_is_persisted
from tests.simulation.store import SharedStore, Write
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.activations.state_manager import FRESH_S


class Kept(Invariant):
    """Reads the store's history; a subclass says what must hold."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._read = 0

    @property
    def store(self) -> SharedStore:
        """The store; these invariants are only checked when there is one."""
        assert self.run.store is not None
        return self.run.store

    def check(self) -> None:
        for write in self.store.writes[self._read :]:
            self.check_write(write)
        self._read = len(self.store.writes)

    def check_write(self, write: Write) -> None:
        """Called once for each new state."""

    def check_end(self) -> None:
        self.check()

    def answered(self) -> Iterator[tuple[AgentCall, int]]:
        """The calls that were answered, and how many messages the agent had handled before each."""
        for process in self.run.everybody:
            for call in process.asked:
                if agent_is_persisted(call.key) and call.outcomes and isinstance(call.outcomes[0], f.Reply):
                    yield call, int(bytes(call.outcomes[0].payload).split()[-1])


class OneWriter(Kept):
    """All states of one version come from one process."""

    name = "one writer per version"

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._writers: dict[tuple[AgentKey, int], str] = {}

    def check_write(self, write: Write) -> None:
        writer = self._writers.setdefault((write.key, write.version), write.writer)
        if writer != write.writer:
            raise self.fail(f"{write.writer} has written the version of {write.key} that {writer} writes")


class NothingForgotten(Kept):
    """A message that was once in an agent's state stays there."""

    name = "nothing kept is forgotten"

    def check_write(self, write: Write) -> None:
        if write.after[: len(write.before)] != write.before:
            raise self.fail(f"{write.writer} has written {write.after[-5:]} to {write.key} over {write.before[-5:]}")


class AppliedOnce(Kept):
    """Each call and event appears once in its agent's state, however often it was sent."""

    name = "applied once"

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._first: dict[tuple[AgentKey, str], Write] = {}

    def check_write(self, write: Write) -> None:
        for message_id in write.after[len(write.before) :]:
            first = self._first.setdefault((write.key, message_id), write)
            if first is not write or write.after.count(message_id) > 1:
                raise self.fail(f"{write.key} had {message_id} from {first.writer}, and has it again by {write.writer}")


class AnsweredIsKept(Kept):
    """When a call is answered, its change is committed, at the position that the response gives."""

    name = "what is answered is kept"

    def check_end(self) -> None:
        kept_s: defaultdict[AgentKey, list[float]] = defaultdict(list)
        """By agent and position in its state: since when."""
        for write in self.store.writes:
            kept_s[write.key] += [write.at_s] * (len(write.after) - len(write.before))
        states = {key: self.store.handled(key) for key in kept_s}
        for call, before in self.answered():
            if call.text == READ:
                continue
            if call.message_id not in states.get(call.key, [])[before : before + 1]:
                raise self.fail(f"{call.process.name}'s {call} was answered as number {before}, which it is not")
            if call.ended_s is not None and kept_s[call.key][before] > call.ended_s:
                raise self.fail(f"{call.process.name}'s {call} was answered before it was kept")


class NothingOutdated(Kept):
    """A response reflects all changes that were confirmed before its call started.

    If connections between live processes break, one may use a state that another has changed, for up to FRESH_S.
    """

    name = "nothing outdated is told"

    def check_end(self) -> None:
        spare_s = 0.0 if self.run.kills_or_pauses else 1.02 * FRESH_S  # by a clock that drifts
        began_s: dict[str, float] = {}
        answers: defaultdict[AgentKey, list[tuple[float, int, AgentCall]]] = defaultdict(list)
        for process in self.run.everybody:
            for call in process.asked:
                began_s[call.message_id] = min(call.begun_s, began_s.get(call.message_id, call.begun_s))
        for call, before in self.answered():
            answers[call.key].append((call.ended_s or 0.0, before + (call.text != READ), call))
        for key, ended in answers.items():
            ended.sort(key=lambda answer: answer[:2])
            known = [0]
            for _, count, _ in ended:
                known.append(max(known[-1], count))
            for _, count, call in ended:
                earlier = bisect_left(ended, began_s[call.message_id] - spare_s, key=lambda answer: answer[0])
                if count < known[earlier]:
                    text = f"had {count} messages, and {known[earlier]} were answered before"
                    raise self.fail(f"{key} told {call.process.name} by {call} that it {text}")


class EventsKept(Kept):
    """Every event published by a live process is in each recipient's state, or is a known dead letter."""

    name = "events are kept"

    def check_end(self) -> None:
        dead = {one for process in self.run.everybody for one in process.dead}
        kept = {key: set(self.store.handled(key)) for key in self.run.agents if agent_is_persisted(key)}
        for publisher in self.run.alive:
            for message_id, keys in publisher.published.items():
                for key in keys:
                    if key in kept and message_id not in kept[key] and (key, message_id) not in dead:
                        raise self.fail(f"{message_id} is missing in the state of {key}, and nobody said so")


class TasksEnd(Invariant):
    """No task of a process raises an exception that is never retrieved."""

    name = "tasks raise nothing"

    def check(self) -> None:
        for process in self.run.everybody:
            if isinstance(process, PersistentProcess) and process.loop.errors:
                raise self.fail(f"{process.name}: {process.loop.errors[0]}")
