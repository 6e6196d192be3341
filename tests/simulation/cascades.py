"""Processes whose event handlers publish further events, in causal order, and which wait for a cascade to end."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from tests.simulation.application import SLOW, Hearing
from tests.simulation.process import Process
from tests.unit.protocol.builders import event as make_event
from zmqagents.protocol.causality.ancestry import Ancestry, audience_of, origin_of
from zmqagents.protocol.causality.order import Waiter
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import CAUSALITY

CAST = ["worker/0", "worker/1", "worker/2", "mover/0", "mover/1"]
"""Few, so that an event and its descendants often share a recipient."""
DEPTH = 6
STEP_S = 0.01  # of a wait, instead of after every input


@dataclass(eq=False)
class Caused:
    """What really happened to an event, independent of what the frames say."""

    message_id: str
    publisher: Process
    recipients: list[str]
    ancestors: list[Caused]
    started: dict[str, float] = field(default_factory=dict)
    """When each recipient first started to handle it."""
    ended_s: float = 0.0
    """When its last handler ended."""
    idle_s: float = math.inf
    """For the root of a cascade: when its publisher considered the cascade finished."""


class CascadingProcess(Process):
    """``history`` has the events of all processes' cascades, by message id."""

    def __init__(self, history, *arguments, **options):
        super().__init__(*arguments, **options)
        self.node.publish_record(replace(self.node.record, features=self.node.record.features | {CAUSALITY}))
        self._history = history
        self.awaited = None
        """The root of the cascade that this process waits for."""
        self.overdue = []

    def start_cascade(self):
        self.awaited = self._publish(None, f.CausalPast(origin_of(self.node_id), ()), [])
        # As in the runtime, the wait begins only after the events for its own agents have been delivered.
        self.do(lambda: self.after(0.0, partial(self._await_idle, self.node.idle_wait())))

    def _await_idle(self, wait):
        if not self.is_active:
            return
        if wait.step(self.now_s):
            self.network.note(f"{self.name} takes {self.awaited.message_id} to be over")
            self.awaited.idle_s, self.awaited = self.network.now_s, None
        else:
            self.after(STEP_S, partial(self._await_idle, wait))

    def _publish(self, sender, cause, ancestors):
        random = self.network.random
        keys = random.sample(CAST, random.choice((1, 1, 2, 3)))
        message_id = f"{SLOW if random.random() < 0.1 else 'c'}{len(self.published)}@{self.name}"
        self.published[message_id] = keys
        caused = self._history[message_id] = Caused(message_id, self, keys, ancestors)
        event = make_event(message_id, keys, random.choice(("", message_id)))
        self.node.deliver(
            replace(event, cause=cause, stamp=self.node.order.stamp(sender, audience_of(keys))), self.now_s
        )
        return caused

    def _hear(self, peer, pending_ack, event):
        if event.cause is None:
            super()._hear(peer, pending_ack, event)
            return
        for key in event.recipients:
            self._enter(peer, (key, event.message_id, pending_ack), event)

    def _enter(self, peer, hearing, event):
        key, order = hearing[0], self.node.order
        self.listening.add(hearing)
        self.hearings.append(Hearing(self.network.now_s, key, event.message_id))
        self.agents[key] = self.agents.get(key, 0) + 1
        self.node.activity.begin(hearing, key, event.cause)

        def start():
            self.network.note(f"{self.name} starts {event.message_id} for {key}")
            self._history[event.message_id].started.setdefault(key, self.network.now_s)
            self._after_handling(event.message_id, partial(self._end, peer, hearing, event))

        def resume():
            order.resume(waiter, starts=hearing in self.listening)
            if waiter.overdue is not None:
                self.overdue.append(event.message_id)
            if hearing in self.listening:
                start()

        if order.admit(key, event.cause, event.stamp):
            start()
        else:
            waiter = Waiter(key, event.cause.after, event.stamp, self.now_s, partial(self.after, 0.0, resume))
            order.hold(waiter)

    def _end(self, peer, hearing, event):
        key, caused = hearing[0], self._history[event.message_id]
        if hearing in self.listening:
            caused.ended_s = self.network.now_s
            if len(caused.ancestors) < DEPTH and key == caused.recipients[0]:
                cause = Ancestry(origin_of(self.node_id), key, event.cause, event.stamp).cause()
                self._publish(key, cause, [*caused.ancestors, caused])
        self.node.activity.end(hearing, None)
        self._heard(peer, hearing)
