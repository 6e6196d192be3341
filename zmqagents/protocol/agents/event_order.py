"""Events on their way to agents (SPEC.md sections 8.5 and 8.6).

Promised: the events of one publisher for one agent arrive in the order in which they were published, wherever the agent
goes meanwhile and whatever the nodes believe of that; and each is delivered, or told of as dead. (After the loss of a
link, what was unfinished there is sent anew, ahead of what waits, and may come twice, or late.) Events for one agent
that came from one previous hop with one count of hops take one *way* at a time. As long as some of them are unfinished
at one node, a further one that should go elsewhere, or stay here, either

- waits, if it has made no hop yet, be it at its publisher or at the first node that it has come to; or
- follows them to that node, if it has made one: links keep their order.

So no events wait for each other: whatever one waits for has been sent on, and what has been sent on waits nowhere,
unless nobody hosts its agent's type. Then it waits for a host, as a call does, and keeps its place; so the restart of
the only subscriber costs no event. Rejected: to follow always. A publisher that never pauses would be led by the old
way for ever. Rejected: to tell events by their previous hop alone. Nodes may send events in circles as long as they
disagree, and one that comes by again would follow itself, or wait for itself.

An event that has made many hops is probably in such a circle. It pauses before each further hop, for a fixed time, so
that its hops last until the nodes agree.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from zmqagents.protocol.agents.locations import NOWHERE, Locations
from zmqagents.protocol.agents.residents import Residents
from zmqagents.protocol.effects import EventDead, EventFinished
from zmqagents.protocol.link.events import Origin, Sent
from zmqagents.protocol.link.windows import Load, weight_of_event
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.bounds import MAX_EVENT_HOPS
from zmqagents.protocol.wire.frames import Event
from zmqagents.protocol.wire.ids import AgentKey, NodeId

MAX_CRASHES = 3  # of processes that were handling an event: it is probably their cause
MAX_LOSSES = 8  # of the link on which an event is unfinished, if the receiver doesn't report what it handles
MAX_REPORTED_LOSSES = 32  # if it does: only for an event that ends processes before its handler starts
POISON = f"{MAX_CRASHES} processes were lost while they were handling it"
FREE_HOPS = 4  # without a pause, as for calls
PAUSE_S = 0.25  # doubles with each further hop


class Waiting(NamedTuple):
    """An event for one agent that waits for its way to be free."""

    event: Event
    origin: Origin | None
    since_s: float


class _Route:
    """Where the events of one way go."""

    __slots__ = ("node_id", "unfinished", "waiting")

    def __init__(self, node_id: NodeId) -> None:
        self.node_id = node_id
        self.unfinished = 0
        """How many events are under way there."""
        self.waiting: deque[Waiting] | None = None


_Way: TypeAlias = "AgentKey | tuple[AgentKey, NodeId, int]"
"""The agent, for the events of this node; for those of others also the previous hop, and the hops when they came."""


_NO_HOST = "no process hosts its type"


class EventOrder:
    """``send`` puts an event on a link, ``here`` delivers it on this node, ``finished`` ends a forwarded one."""

    def __init__(
        self,
        state: NodeState,
        residents: Residents,
        locations: Locations,
        send: Callable[[NodeId, Event, Origin | None], bool],
        here: Callable[[Event, Origin | None], None],
        finished: Callable[[Origin, int], None],
    ) -> None:
        self._state = state
        self._residents = residents
        self._locations = locations
        self._send = send
        self._here = here
        self._finished = finished
        self.ways: dict[_Way, _Route] = {}
        """Those on which events are on their way from here."""
        self.waiting = 0
        """Events that wait for their way or for a host, one for each agent."""
        self.homeless = Load()
        """Those that wait for a host."""
        self._homeless_ways: dict[_Way, None] = {}
        self._paused_until_s: dict[_Way, float] = {}
        self._hurried = False
        self._now_s = 0.0
        """The time of the last tick, which is close enough here."""
        self.forwarded = 0
        """Events of others that are on their way from here."""

    def is_free(self, key: AgentKey, origin: Origin | None = None) -> bool:
        """Whether an event for an agent on this node may be delivered now: none before it is on its way elsewhere."""
        return _way(key, origin) not in self.ways

    def follow(self, event: Event, origin: Origin | None) -> None:
        """An event for one agent on this node, whose way is not free, comes behind those before it."""
        onward = event if origin is None else self._one_hop_more(event, origin)
        if onward is not None:
            self._fall_in(onward, origin)

    def send_on(self, event: Event, origin: Origin | None) -> None:
        """An event that came here, or was held here, goes to where its recipients are."""
        onward = event if origin is None else self._one_hop_more(event, origin)
        if onward is None:
            return
        way = _way(event.recipients[0], origin)
        if origin is None or origin.hops < FREE_HOPS or way in self.ways or self._hurried:
            self.send(onward, origin)
            return
        route = self.ways[way] = _Route(self._state.node_id)
        self._paused_until_s[way] = self._now_s + PAUSE_S * (1 + 2 ** (origin.hops - FREE_HOPS))  # plus a tick's age
        self._keep(route, onward, origin)

    def _resume(self, now_s: float) -> None:
        for way in [way for way, until_s in self._paused_until_s.items() if until_s <= now_s]:
            del self._paused_until_s[way]
            self._locations.forget(way[0])
            self._send_all(self.ways.pop(way).waiting or deque())

    def hurry(self) -> None:
        """This node is about to leave: from now on events follow those before them, instead of waiting for them."""
        self._hurried = True
        self._resume(math.inf)
        for route in list(self.ways.values()):
            if route.waiting and route.node_id != NOWHERE:
                waiting, route.waiting = route.waiting, None
                self._send_all(waiting)

    def _one_hop_more(self, event: Event, origin: Origin) -> Event | None:
        if event.hops >= MAX_EVENT_HOPS:
            self.bury(event, origin, "it was forwarded too often: the processes disagree about its home")
            return None
        return replace(event, hops=event.hops + 1)

    def _fall_in(self, event: Event, origin: Origin | None) -> None:
        """Send an event for one agent where those before it went, or keep it until they are finished."""
        route = self.ways[_way(event.recipients[0], origin)]
        follows = (self._hurried or (origin is not None and origin.hops > 0)) and not route.waiting
        node_id = route.node_id
        if self._hurried and node_id in self._state.directory.leaving:  # it may accept no more, and can't tell us
            node_id = self._state.directory.home(event.recipients[0]) or node_id
        if follows and self._send(node_id, event, origin):
            self._count(event, origin, route.node_id)
            return
        self._keep(route, event, origin)  # it has made no hop yet; or that node has left, and its link is about to end

    def _keep(self, route: _Route, event: Event, origin: Origin | None) -> None:
        if route.waiting is None:
            route.waiting = deque()
        route.waiting.append(Waiting(event, origin, self._now_s))
        self.waiting += 1
        if route.node_id == NOWHERE:
            self.homeless.add(weight_of_event(event))

    def take_way(self, key: AgentKey, node_id: NodeId) -> bool:
        """An event of this node for one agent is sent to where that is. False, and nothing is noted, if it can't be.

        Something before it may wait, or be on its way elsewhere.
        """
        if self._residents.get(key) is not None or self._state.directory.leaving:
            return False
        route = self.ways.get(key)
        if route is None:
            route = self.ways[key] = _Route(node_id)
        elif route.waiting or route.node_id != node_id:
            return False
        route.unfinished += 1
        return True

    def send(self, event: Event, origin: Origin | None = None) -> None:
        """Send the event to each of its recipients, behind those before it."""
        groups: dict[NodeId, list[AgentKey]] = {}
        homeless: list[AgentKey] = []
        for key in event.recipients:
            node_id = self._target(key)
            route = self.ways.get(_way(key, origin))
            if route is not None and (route.waiting or route.node_id != node_id):
                self._fall_in(replace(event, recipients=[key]), origin)
            elif node_id is None:
                homeless.append(key)
            else:
                groups.setdefault(node_id, []).append(key)
        for node_id, keys in groups.items():
            part = event if len(keys) == len(event.recipients) else replace(event, recipients=keys)
            if node_id == self._state.node_id:
                self._here(part, origin)
            elif self._send(node_id, part, origin):
                self._count(part, origin, node_id)
            else:
                too_large = self._state.too_large_for(node_id, event.payload)
                if too_large:
                    self.bury(part, origin, too_large)
                else:
                    homeless += keys
        for key in homeless:
            self._wait_for_host(replace(event, recipients=[key]), origin)

    def _target(self, key: AgentKey) -> NodeId | None:
        """Where an event for the agent goes: what came before may be held here, whatever has been learned since."""
        return self._state.node_id if self._residents.get(key) is not None else self._locations.event_target(key)

    # -- without a host ----------------------------------------------------------------------------------------

    def _wait_for_host(self, event: Event, origin: Origin | None) -> None:
        """Keep an event for one agent whose type nobody hosts."""
        if not self._state.limits.host_wait_s:
            self.bury(event, origin, _NO_HOST, may_wait=True)
            return
        way = _way(event.recipients[0], origin)
        route = self.ways[way] = _Route(NOWHERE)
        self._homeless_ways[way] = None
        self._keep(route, event, origin)

    def look_soon(self) -> None:
        """Hosts have changed: what waits for one may have it now."""
        if self._homeless_ways:
            self._state.wake_by(0.0)

    def tick(self, now_s: float) -> None:
        """Send what has a host now, and give up what has waited for one too long. ``now_s`` leaves out any sleep."""
        self._now_s = now_s
        self._resume(now_s)
        wait_s = self._state.limits.host_wait_s
        for way in list(self._homeless_ways):
            key = way if isinstance(way, str) else way[0]
            if self._target(key) is not None:
                self._send_all(self._take_homeless(way))
                continue
            self._bury_first(way, now_s - wait_s, f"no process has hosted its type for {wait_s:g} s")

    def give_up(self, reason: str) -> None:
        """This node has left: what it has not sent is dead, unless a previous hop still has it."""
        for way in list(self._homeless_ways):
            self._bury_first(way, math.inf, reason)
        state = self._state
        unsent: list[Sent | Waiting] = [sent for peer in state.peers.values() for sent in peer.outbox.take_kept()]
        unsent += (waiting for route in self.ways.values() for waiting in route.waiting or ())
        for one in unsent:
            if one.origin is None or one.origin.peer not in state.membership:
                state.effects.append(EventDead(one.event, reason, may_wait=True))

    def _take_homeless(self, way: _Way) -> deque[Waiting]:
        """What waits on the way for a host, in order, to be sent."""
        del self._homeless_ways[way]
        waiting = self.ways.pop(way).waiting or deque()
        for event, _, _ in waiting:
            self.homeless.remove(weight_of_event(event))
        return waiting

    def _bury_first(self, way: _Way, since_s: float, reason: str) -> None:
        """Give up those on the way that have waited for a host since then."""
        waiting = self.ways[way].waiting
        while waiting and waiting[0].since_s <= since_s:
            event, origin, _ = waiting.popleft()
            self.waiting -= 1
            self.homeless.remove(weight_of_event(event))
            self.bury(event, origin, reason, may_wait=True)
        if not waiting:
            self._take_homeless(way)

    # -- their ends --------------------------------------------------------------------------------------------

    def _count(self, event: Event, origin: Origin | None, node_id: NodeId) -> None:
        self.forwarded += origin is not None
        for key in event.recipients:
            way = _way(key, origin)
            route = self.ways.get(way)
            if route is None:
                route = self.ways[way] = _Route(node_id)
            route.unfinished += 1

    def bury(self, event: Event, origin: Origin | None, reason: str, *, may_wait: bool = False) -> None:
        """The event reaches these recipients never. For ``may_wait``, see ``EventDead``."""
        self._state.effects.append(EventDead(event, reason, may_wait))
        if origin is not None:
            self._finished(origin, len(event.recipients))

    def done(self, finished: list[Sent]) -> None:
        """The handlers of events that were sent have ended."""
        for sent in finished:
            origin = sent.origin
            for key in sent.event.recipients:
                way = key if origin is None else _way(key, origin)
                route = self.ways.get(way)
                if route is None:
                    continue
                route.unfinished -= 1
                if not route.unfinished:
                    del self.ways[way]
                    if route.waiting:
                        self._send_all(route.waiting)
            if origin is not None:
                self.forwarded -= 1
                self._finished(origin, len(sent.event.recipients))
            elif sent.event.token is not None:
                self._state.effects.append(EventFinished(sent.event))

    def _send_all(self, waiting: deque[Waiting]) -> None:
        self.waiting -= len(waiting)
        for event, origin, _ in waiting:
            self.send(event, origin)

    def node_lost(self, node_id: NodeId, unfinished: list[Sent]) -> None:
        """A link was reset: what was unfinished there takes its way anew, in order, and what waited follows."""
        ended = {way: route for way, route in self.ways.items() if route.node_id == node_id}
        for way in ended:
            del self.ways[way]
        self.forwarded -= sum(sent.origin is not None for sent in unfinished)
        for sent in unfinished:
            self._send_again(sent)
        for route in ended.values():
            if route.waiting:
                self._send_all(route.waiting)

    def _send_again(self, sent: Sent) -> None:
        event, origin = sent.event, sent.origin
        crashes = (event.crashes or 0) + sent.blamed
        if crashes >= MAX_CRASHES:
            self.bury(event, origin, POISON)
        elif event.losses >= (MAX_REPORTED_LOSSES if sent.reported else MAX_LOSSES):
            self.bury(event, origin, "the link with its home was lost each time")
        else:  # at the last attempt, one recipient's crash must not count against the others
            for keys in ([key] for key in event.recipients) if crashes == MAX_CRASHES - 1 else [event.recipients]:
                self.send(replace(event, recipients=keys, losses=event.losses + 1, crashes=crashes or None), origin)


def _way(key: AgentKey, origin: Origin | None) -> _Way:
    return key if origin is None else (key, origin.peer, origin.hops)
