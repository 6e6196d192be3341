"""Which agent's due message starts next.

Capacity goes to groups in rotation, and within a group to its agents. A group is a tenant (``fair_by``), an HTTP user,
or one agent. Half of the capacity is reserved for groups that have nothing in flight.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

from msgspec import Struct, field

from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.durable.core.message import DurableMessage, Rank
from zmqagents.runtime.durable.scheduler.reader import SchedulerLimits
from zmqagents.runtime.durable.store.storage import Position

WEIGHT_BYTES = 8 << 10  # a message counts once more for each of these, which bounds payloads in flight to about 64 MiB


class WaitingMessage(NamedTuple):
    """A due message that has not started. The first two fields are its rank."""

    rank_ms: int
    created_us: int
    key: str
    weight: int


class _Group(Struct, eq=False):
    name: Hashable
    agents: int = 0
    weight: int = 0
    ready: OrderedDict[AgentQueue, None] = field(default_factory=OrderedDict)
    """The group's agents that have a message to start."""


class AgentQueue(Struct, eq=False):
    """Exists while the agent has due messages."""

    key: AgentKey
    group: _Group
    waiting: list[WaitingMessage] = field(default_factory=list)
    """A heap."""
    in_flight: int = 0
    weight: int = 0
    reading: int = 0
    """How many of those in flight are being read. A message that has its body must not overtake them."""
    backlog: Position | None = None
    """The position from which its backlog has yet to be read; None if it has no backlog."""
    added: Rank | None = None
    """The lowest rank that was added to the backlog since the last read started."""
    adopted: Sequence[DurableMessage] = ()
    """The head of its backlog from before the type's queue was read. The former home's attempts move jobs from one to
    the other, so later reads could miss one in both."""
    unspilled: list[DurableMessage] | None = None
    """Set while a task synchronizes its backlog: the jobs that have to be moved there."""


class FairShares:
    """The agents of one type that have due messages, and the capacity that they use."""

    def __init__(self, limits: SchedulerLimits, group_of: Callable[[AgentKey], Hashable]) -> None:
        self._limits = limits
        self._group_of = group_of
        self.agents: dict[AgentKey, AgentQueue] = {}
        self._groups: dict[Hashable, _Group] = {}
        self._idle_groups: OrderedDict[_Group, None] = OrderedDict()
        self._busy_groups: OrderedDict[_Group, None] = OrderedDict()
        """The groups that have a message to start, by whether they have any in flight."""
        self._weight = 0
        self._is_closed = False

    def agent(self, key: AgentKey) -> AgentQueue:
        """The agent's entry. ``requeue`` must follow, which removes it again if it has nothing."""
        agent = self.agents.get(key)
        if agent is None:
            name = self._group_of(key)
            group = self._groups.get(name) or self._groups.setdefault(name, _Group(name))
            group.agents += 1
            agent = self.agents[key] = AgentQueue(key, group)
        return agent

    def can_start(self, key: AgentKey) -> bool:
        """Whether a new message of the agent has none before it here, and there is capacity."""
        agent = self.agents.get(key)
        would_overtake = agent is not None and (agent.waiting or agent.reading or agent.backlog is not None)
        if would_overtake:
            return False
        limits = self._limits
        group = self._groups.get(self._group_of(key)) if agent is None else agent.group
        is_group_idle = group is None or not (group.weight or group.ready)
        if is_group_idle:  # an idle group may use the reserved half
            return self._weight < limits.max_in_flight
        is_below_share = agent is None or agent.weight < limits.max_in_flight_per_agent
        return is_below_share and not self._busy_groups and self._weight < limits.max_in_flight // 2

    def ready_in_group_of(self, key: AgentKey) -> int:
        """How many agents of this one's group have a message to start."""
        group = self._groups.get(self._group_of(key))
        return 0 if group is None else len(group.ready)

    @property
    def has_ready(self) -> bool:
        """Whether any agent has a message to start."""
        return bool(self._idle_groups or self._busy_groups)

    @property
    def has_next(self) -> bool:
        """Whether there is also the capacity for it."""
        return self._next_rotation() is not None

    def take_next(self) -> AgentQueue | None:
        """Remove the agent that comes next from the rotation, if there is capacity. ``requeue`` must follow."""
        rotation = self._next_rotation()
        return None if rotation is None else rotation.popitem(last=False)[0].ready.popitem(last=False)[0]

    def _next_rotation(self) -> OrderedDict[_Group, None] | None:
        if self._idle_groups and self._weight < self._limits.max_in_flight:
            return self._idle_groups
        return self._busy_groups if self._busy_groups and self._weight < self._limits.max_in_flight // 2 else None

    def weight_of(self, message: DurableMessage) -> int:
        """How much of the capacity it takes."""
        return min(1 + message.size_bytes // WEIGHT_BYTES, self._limits.max_in_flight_per_agent)

    def account(self, agent: AgentQueue, count: int, weight: int) -> None:
        """A message of the agent starts or, with negative numbers, ends. ``requeue`` must follow."""
        agent.in_flight += count
        agent.weight += weight
        agent.group.weight += weight
        self._weight += weight

    def requeue(self, agent: AgentQueue) -> None:
        """Put an agent and its group where their state requires. Those that are in a rotation keep their place."""
        group = agent.group
        if agent.waiting or group.ready:  # else neither is in a rotation, or joins one
            self._rotate(agent, group)
        is_unused = not (agent.waiting or agent.in_flight) and agent.backlog is None and agent.unspilled is None
        if is_unused and self.agents.get(agent.key) is agent:  # a late call must not remove its successor
            del self.agents[agent.key]
            group.agents -= 1
            if not group.agents:
                del self._groups[group.name]

    def _rotate(self, agent: AgentQueue, group: _Group) -> None:
        can_start_more = agent.waiting and agent.weight < self._limits.max_in_flight_per_agent
        if can_start_more and not self._is_closed:
            group.ready[agent] = None
        else:
            group.ready.pop(agent, None)
        # A group is in at most one rotation. Only the idle one may use the reserved half of the capacity.
        rotation = self._busy_groups if group.weight else self._idle_groups
        other = self._idle_groups if group.weight else self._busy_groups
        other.pop(group, None)
        if group.ready:
            rotation[group] = None
        else:
            rotation.pop(group, None)

    def close(self) -> None:
        """No agent joins a rotation any more."""
        self._is_closed = True
        self._idle_groups.clear()
        self._busy_groups.clear()
