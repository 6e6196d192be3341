"""Chooses which agent's due message starts next, so that no tenant or agent can starve the others.

*Capacity* is the limit on messages in flight for one agent type. A round robin picks a *group* of agents, and a second
round robin picks an agent in that group. A group is the agents of one tenant (the ``fair_by`` option), the agents of
one HTTP user, or a single agent. Half of the capacity is reserved for groups that have no message in flight.

A message in flight is in memory, so it has a *weight* that grows with its size. Three rules fit that to the slots of
``@concurrency``, and to the other agents:

- An agent may fill its declared slots however much its messages weigh, as far as the type's capacity goes.
- A weight is capped, so that a type runs 32 messages of any size. With few slots the cap is higher, since most of those
  32 would only wait in memory.
- A small message of an idle group is limited by the number of messages in flight, and not by their weight.

*Rejected:* loading a body only once its message has a slot. The decoded message decides whether it needs one.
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
from zmqagents.runtime.limits.limiter import Slots

WEIGHT_BYTES = 8 << 10  # a message counts once more for each of these, which bounds payloads in flight to about 64 MiB
SMALL_WEIGHT = 1
MESSAGES_PER_SLOT = 4  # in flight, however large: a running one and the next, in each half of the capacity


class WaitingMessage(NamedTuple):
    """A heap entry for a due message that has not started. The first two fields decide the start order."""

    rank_ms: int
    created_us: int
    key: str
    weight: int


class _Group(Struct, eq=False):
    """A set of agents that the round robin treats as one participant, such as a tenant's agents."""

    name: Hashable
    agents: int = 0
    weight: int = 0
    ready: OrderedDict[AgentQueue, None] = field(default_factory=OrderedDict)
    """The group's agents that have a message to start."""

    @property
    def is_next_small(self) -> bool:
        """Whether the group has a message to start, and the next one is small."""
        agent = next(iter(self.ready), None)
        return agent is not None and agent.waiting[0].weight == SMALL_WEIGHT


class AgentQueue(Struct, eq=False):
    """The in-memory queue of one agent's due messages, with counts of those in flight."""

    key: AgentKey
    group: _Group
    waiting: list[WaitingMessage] = field(default_factory=list)
    """A heap of the agent's due messages that have not started."""
    in_flight: int = 0
    excused: int = 0
    """The number of messages in flight that don't count against the agent's share, nor in its ``weight``."""
    weight: int = 0
    reading: int = 0
    """The number of starting messages that are still being read, which new ones must not overtake."""
    backlog: Position | None = None
    """The read cursor of the agent's backlog, if it has one."""
    added: Rank | None = None
    """The earliest (due time, creation time) added to the backlog since its last read began."""
    adopted: Sequence[DurableMessage] = ()
    """A copy of the first jobs in the agent's backlog, taken when this process became the agent's home.

    The previous home may still move one to the type's queue, and separate reads could then miss it in both.
    """
    unspilled: list[DurableMessage] | None = None
    """The jobs yet to be written to the backlog; None unless the task that writes and reads it is running."""

    def excuse(self, count: int, weight: int) -> None:
        """Exempt messages in flight from the agent's share. Negative numbers undo that."""
        self.excused += count
        self.weight -= weight


class FairShares:
    """A round robin that divides one agent type's capacity among the agents that have due messages."""

    def __init__(
        self, limits: SchedulerLimits, group_of: Callable[[AgentKey], Hashable], slots_for: Callable[[AgentKey], Slots]
    ) -> None:
        self._limits = limits
        self._group_of = group_of
        self._slots_for = slots_for
        self.agents: dict[AgentKey, AgentQueue] = {}
        self._groups: dict[Hashable, _Group] = {}
        self._idle_groups: OrderedDict[_Group, None] = OrderedDict()
        """The groups that have a message to start and none in flight, in round-robin order."""
        self._small_groups: OrderedDict[_Group, None] = OrderedDict()
        """The idle groups whose next message is small."""
        self._busy_groups: OrderedDict[_Group, None] = OrderedDict()
        """The groups that have both a message waiting to start and a message in flight, in round-robin order."""
        self._in_flight = 0
        self._weight = 0
        self._is_closed = False

    def agent(self, key: AgentKey) -> AgentQueue:
        """Return or create the agent's queue. Pass it to ``requeue`` afterwards, or an empty one stays in memory."""
        agent = self.agents.get(key)
        if agent is None:
            name = self._group_of(key)
            group = self._groups.get(name) or self._groups.setdefault(name, _Group(name))
            group.agents += 1
            agent = self.agents[key] = AgentQueue(key, group)
        return agent

    def can_start(self, message: DurableMessage) -> bool:
        """Return whether there is capacity for a new message, and no earlier one of its agent is waiting."""
        key = message.agent
        agent = self.agents.get(key)
        would_overtake = agent is not None and (agent.waiting or agent.reading or agent.backlog is not None)
        if would_overtake:
            return False
        limits = self._limits
        group = self._groups.get(self._group_of(key)) if agent is None else agent.group
        is_group_idle = group is None or not (group.weight or group.ready)
        if is_group_idle:  # an idle group may use the reserved half
            used = self._in_flight if message.size_bytes < WEIGHT_BYTES else self._weight
            return min(used, self._weight) < limits.max_in_flight  # expedited messages have no weight
        # A busy group must not jump ahead of other busy groups that are waiting for their turn.
        is_below_share = agent is None or self._is_below_share(agent)
        return is_below_share and not self._busy_groups and self._weight < limits.max_in_flight // 2

    def _is_below_share(self, agent: AgentQueue) -> bool:
        share = self._limits.max_in_flight_per_agent
        if agent.weight < share:
            return True
        count = agent.in_flight - agent.excused
        return count < share and count < self._slots_for(agent.key).of_agent

    def ready_in_group_of(self, key: AgentKey) -> int:
        """Return how many agents in this agent's fairness group have a message ready to start."""
        group = self._groups.get(self._group_of(key))
        return 0 if group is None else len(group.ready)

    @property
    def has_ready(self) -> bool:
        """Whether any agent has a message to start."""
        return bool(self._idle_groups or self._busy_groups)

    @property
    def has_next(self) -> bool:
        """Whether some agent has a message to start, and there is capacity to start it."""
        return self._next_rotation() is not None

    def take_next(self) -> AgentQueue | None:
        """Pop the next agent that can start a message, if any. Pass it to ``requeue`` afterwards."""
        rotation = self._next_rotation()
        if rotation is None:
            return None
        group, _ = rotation.popitem(last=False)
        self._idle_groups.pop(group, None)
        self._small_groups.pop(group, None)
        agent, _ = group.ready.popitem(last=False)
        return agent

    def _next_rotation(self) -> OrderedDict[_Group, None] | None:
        capacity = self._limits.max_in_flight
        if self._idle_groups and self._weight < capacity:
            return self._idle_groups
        if self._small_groups and self._in_flight < capacity:
            return self._small_groups
        if self._busy_groups and self._weight < capacity // 2:
            return self._busy_groups
        return None

    def weight_of(self, message: DurableMessage) -> int:
        """Return how many units of capacity the message uses while in flight. Larger payloads use more."""
        weight = SMALL_WEIGHT + message.size_bytes // WEIGHT_BYTES
        cap = self._limits.max_in_flight_per_agent
        if weight <= cap:
            return weight
        slots = self._slots_for(message.agent).of_type
        if slots:
            cap = max(cap, self._limits.max_in_flight // (MESSAGES_PER_SLOT * slots))
        return min(weight, cap)

    def account(self, agent: AgentQueue, count: int, weight: int) -> None:
        """Add to the agent's in-flight totals, negatively when a message ends. Call ``requeue`` afterwards."""
        agent.in_flight += count
        agent.weight += weight
        agent.group.weight += weight
        self._in_flight += count
        self._weight += weight

    def requeue(self, agent: AgentQueue) -> None:
        """Keep the agent in the round robin while it can start a message, and discard its queue once it is unused."""
        group = agent.group
        if agent.waiting or group.ready:  # else neither is in a rotation, or joins one
            self._rotate(agent, group)
        is_unused = not (agent.waiting or agent.in_flight) and agent.backlog is None and agent.unspilled is None
        # A late call for a queue that was already dropped must not delete the agent's new queue.
        if is_unused and self.agents.get(agent.key) is agent:
            del self.agents[agent.key]
            group.agents -= 1
            if not group.agents:
                del self._groups[group.name]

    def _rotate(self, agent: AgentQueue, group: _Group) -> None:
        can_start_more = agent.waiting and self._is_below_share(agent)
        if can_start_more and not self._is_closed:
            group.ready[agent] = None
        else:
            group.ready.pop(agent, None)
        # A group is either idle or busy. Only an idle one may use the reserved half of the capacity.
        rotation = self._busy_groups if group.weight else self._idle_groups
        other = self._idle_groups if group.weight else self._busy_groups
        other.pop(group, None)
        if group.ready:
            rotation[group] = None
        else:
            rotation.pop(group, None)
        if not group.weight and group.is_next_small:
            self._small_groups[group] = None
        else:
            self._small_groups.pop(group, None)

    def close(self) -> None:
        """Shut down the round robin permanently. Waiting messages no longer start."""
        self._is_closed = True
        self._idle_groups.clear()
        self._small_groups.clear()
        self._busy_groups.clear()
