"""The local agents and the messages held for them (SPEC.md section 8.6).

Only agents of keyed policies are listed, because only they migrate: no pinned agents, none of keyless policies.
"""

from __future__ import annotations

import math
from bisect import insort
from collections import deque
from collections.abc import Iterator, KeysView
from enum import Enum, auto
from typing import Any, NamedTuple

from msgspec import Struct

from zmqagents.errors import LocalProtocolError
from zmqagents.protocol.wire.frames import Agent, Event, Request
from zmqagents.protocol.wire.ids import AgentKey, CallId, NodeId, agent_type_of

LOOKS = 1_000  # agents examined per turn: a few milliseconds


class Stay(Enum):
    """The state of an agent's activation on this node."""

    AWAITED = auto()  # messages are held while a census finds out whether the agent is active elsewhere
    ARRIVING = auto()  # its saved state has been received and is being loaded
    ACTIVE = auto()
    DRAINING = auto()  # it moves as soon as its handlers have ended
    PACKED = auto()  # no handler runs; its state is being saved and sent


ACTIVE, DRAINING = Stay.ACTIVE, Stay.DRAINING  # for speed: attribute access on an enum is slow

_NEXT: dict[Stay, frozenset[Stay]] = {  # SPEC.md section 8.6; any other transition is a bug here
    Stay.AWAITED: frozenset({Stay.ACTIVE, Stay.ARRIVING}),
    Stay.ARRIVING: frozenset({Stay.ACTIVE}),
    Stay.ACTIVE: frozenset({Stay.DRAINING}),
    Stay.DRAINING: frozenset({Stay.PACKED, Stay.ACTIVE}),
    Stay.PACKED: frozenset({Stay.ACTIVE}),
}

_CLAIMED = frozenset({Stay.ARRIVING, Stay.ACTIVE, Stay.DRAINING, Stay.PACKED})
"""The agent's state is here, though a copy may be on its way to another node, or have arrived there."""


class Held(NamedTuple):
    """A held message. ``receipt`` is for events; a call's timeout runs from ``since_s``."""

    peer: NodeId
    receipt: Any
    frame: Request | Event | Agent
    since_s: float
    rank: float = math.inf
    """Orders the events that were handed back; they arrived before all other held messages."""


class Resident(Struct, eq=False, gc=False):  # never in a reference cycle; the collector would take long to scan many
    """One local agent."""

    key: AgentKey
    stay: Stay
    running: int = 0
    """Number of running handlers."""
    bound_for: NodeId | None = None
    """The node to which its state was sent and which has yet to answer."""
    told: NodeId | None = None
    """The home at which this node has claimed the agent."""

    def become(self, stay: Stay) -> None:
        """Change the stay; LocalProtocolError if the transition is illegal."""
        if stay not in _NEXT[self.stay]:
            raise LocalProtocolError(f"{self.key} can't become {stay.name} after {self.stay.name}")
        self.stay = stay

    def is_claimed(self, against: NodeId) -> bool:
        """Whether this node may claim the agent against that node: it is here, and its state was not sent there."""
        return self.stay in _CLAIMED and self.bound_for != against


class Residents:
    """The table, with an index by agent type."""

    def __init__(self) -> None:
        self._residents: dict[AgentKey, Resident] = {}
        self._types: dict[str, dict[AgentKey, Resident]] = {}
        self.held: dict[AgentKey, deque[Held]] = {}
        """The messages held for each agent that any are held for, in order."""
        self._calls: dict[tuple[NodeId, CallId], tuple[AgentKey, Held]] = {}
        """The calls among them. An index, because every held call may be cancelled at once."""
        self.get = self._residents.get
        """Returns the resident with a key, or None."""

    def __len__(self) -> int:
        return len(self._residents)

    def __iter__(self) -> Iterator[Resident]:
        return iter(list(self._residents.values()))

    def add(self, key: AgentKey, stay: Stay) -> Resident:
        """Add a resident; LocalProtocolError if there is one with that key."""
        if key in self._residents:
            raise LocalProtocolError(f"{key} is here already")
        resident = self._residents[key] = Resident(key, stay)
        self._types.setdefault(agent_type_of(key), {})[key] = resident
        return resident

    def remove(self, key: AgentKey) -> None:
        """Remove the agent, which must be here."""
        del self._residents[key]
        self.held.pop(key, None)
        agent_type = agent_type_of(key)
        keys = self._types[agent_type]
        del keys[key]
        if not keys:
            del self._types[agent_type]

    def of_type(self, agent_type: str) -> list[Resident]:
        """The residents of a type."""
        return list(self._types.get(agent_type, {}).values())

    @property
    def types(self) -> KeysView[str]:
        """The types that have residents."""
        return self._types.keys()

    # -- held messages -----------------------------------------------------------------------------------------

    def hold(self, resident: Resident, held: Held) -> None:
        """Hold a message for the resident."""
        self.held.setdefault(resident.key, deque()).append(held)
        if not isinstance(held.frame, Event):
            self._calls[held.peer, held.frame.call_id] = resident.key, held

    def put_back(self, resident: Resident, held: Held) -> None:
        """Hold an event in the place that its rank gives it."""
        insort(self.held.setdefault(resident.key, deque()), held, key=lambda one: one.rank)

    def take_held(self, resident: Resident) -> list[Held]:
        """Remove and return the messages held for the resident, in order."""
        taken = list(self.held.pop(resident.key, ()))
        for held in taken:
            if not isinstance(held.frame, Event):
                self._calls.pop((held.peer, held.frame.call_id), None)
        return taken

    def drop_call(self, peer: NodeId, call_id: CallId) -> bool:
        """Drop a held call; returns whether there was one."""
        if (peer, call_id) not in self._calls:
            return False
        key, held = self._calls.pop((peer, call_id))
        self.held[key].remove(held)
        if not self.held[key]:
            del self.held[key]
        return True

    def held_events(self) -> list[tuple[NodeId, Event]]:
        """All held events, each with the peer it came from."""
        waiting = (held for messages in self.held.values() for held in messages)
        return [(held.peer, held.frame) for held in waiting if isinstance(held.frame, Event)]

    def drop_calls(self) -> list[tuple[NodeId, CallId, AgentKey]]:
        """Drop all held calls and return them."""
        dropped = [(peer, call_id, key) for (peer, call_id), (key, _) in self._calls.items()]
        for peer, call_id, _ in dropped:
            self.drop_call(peer, call_id)
        return dropped

    def drop_peer(self, peer: NodeId, *, events: bool) -> None:
        """Drop the held calls of a peer whose link was lost, and with ``events`` its events too."""
        self._calls = {call: held for call, held in self._calls.items() if call[0] != peer}
        for key, messages in list(self.held.items()):
            left = [one for one in messages if one.peer != peer or (isinstance(one.frame, Event) and not events)]
            for one in messages if events else ():
                if one.peer == peer and one.receipt is not None:
                    one.receipt.finish()  # or what other agents have done with the event would be remembered for ever
            if left:
                self.held[key] = deque(left)
            else:
                del self.held[key]
