"""The order in which handlers start: per agent, after the events that caused them, and after a crash."""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple, TypeAlias

from autogen_core import AgentId
from msgspec import Struct

from zmqagents._logging import Log
from zmqagents._text import printable
from zmqagents.driver import Driver
from zmqagents.protocol.causality.ancestry import Ancestry, origin_of
from zmqagents.protocol.causality.idle import Activity, IdleWait
from zmqagents.protocol.causality.order import MAX_WAIT_S, Waiter
from zmqagents.protocol.wire.frames import CausalPast, Stamp
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.context import RunningHandler, running_handler
from zmqagents.runtime.identities import agent_key

logger = Log()


# -- queues --------------------------------------------------------------------------------------------------------
# Keeps the messages of one agent in order across a step that some of them have to await.


class AgentQueues:
    """A first-in, first-out queue for each agent. Unlike under a lock, the steps themselves may overlap."""

    def __init__(self) -> None:
        self.busy: dict[AgentKey, OrderedDict[asyncio.Event, None]] = {}
        """The agents that have a message in their queue."""
        self._at_once = asyncio.Event()  # for every message that finds its queue empty
        self._at_once.set()

    def join(self, key: AgentKey) -> asyncio.Event:
        """Join the agent's queue until ``leave``. The event is set once all earlier messages have left it."""
        if key in self.busy:
            is_first = asyncio.Event()
        else:
            is_first = self._at_once
            self.busy[key] = OrderedDict()
        self.busy[key][is_first] = None
        return is_first

    def leave(self, key: AgentKey, is_first: asyncio.Event) -> None:
        """Leave the agent's queue, from any position."""
        queue = self.busy[key]
        del queue[is_first]
        if queue:
            next(iter(queue)).set()
        else:
            del self.busy[key]

    @contextmanager
    def enter(self, key: AgentKey) -> Iterator[asyncio.Event]:
        """Stay in the agent's queue for the block; see ``join``."""
        is_first = self.join(key)
        try:
            yield is_first
        finally:
            self.leave(key, is_first)

    async def follow(self, key: AgentKey) -> None:
        """Wait for the messages that are in the agent's queue now."""
        with self.enter(key) as is_first:
            await is_first.wait()


# -- causality -----------------------------------------------------------------------------------------------------
# The asyncio side of causal order and idle detection; the algorithms are in ``protocol/causality``.

FIRST_LOG_S = 5.0  # of a wait for other processes
LOG_INTERVAL_S = 30.0

Stamped: TypeAlias = tuple[CausalPast | None, Stamp | None]


class UnsentMessage(Struct, eq=False):
    """A message that has to wait. It counts as work of ``activity`` until it is closed, or its block ends."""

    activity: Activity | None = None

    def close(self) -> None:
        """Stop counting it. It may be called repeatedly."""
        if self.activity is not None:
            self.activity.end(self, None)

    def __enter__(self) -> None:
        return None

    def __exit__(self, *_: object) -> None:
        self.close()


class Causality:
    """Passes causes from handlers to their messages, delays handlers that would overtake, and waits for idleness.

    All state is in the node and the handlers, so instances are interchangeable.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._node = driver.node
        self._order = driver.node.order
        self._activity = driver.node.activity
        self._origin = origin_of(driver.node.node_id)
        self._root = CausalPast(self._origin, ())
        """The cause of messages that are sent from outside a handler."""

    # -- sending -----------------------------------------------------------------------------------------------

    def _ancestry(self) -> Ancestry | None:
        """Return the ancestry of the handler that runs or started this task; None outside this runtime's handlers."""
        handler = running_handler()
        if handler is None or handler.chains is not self._node.agents.chains:
            return None
        if handler.ancestry is None:
            handler.ancestry = Ancestry(self._origin, handler.key, handler.cause, handler.stamp)
        return handler.ancestry

    def cause(self) -> CausalPast:
        """Return the cause of a message that is sent now."""
        ancestry = self._ancestry()
        return self._root if ancestry is None else ancestry.cause()

    def stamp(self, sender: AgentId | None, audience: bytes) -> Stamped:
        """Return the cause and the stamp of an event that is published now."""
        stamp = self._order.stamp(None if sender is None else agent_key(sender), audience)
        ancestry = self._ancestry()
        return self._root if ancestry is None else ancestry.publish(stamp), stamp

    def sending(self) -> UnsentMessage:
        """Count a message that has to wait as work until the result is closed: its handler may end first."""
        handler = running_handler()
        if handler is None:
            return UnsentMessage()
        work = UnsentMessage(self._activity)
        self._activity.begin(work, handler.key, self.cause())
        return work

    # -- handling ----------------------------------------------------------------------------------------------

    def enter(self, handler: RunningHandler, cause: CausalPast | None, stamp: Stamp | None = None) -> bool:
        """Count the handler as work until it ends. If this returns False, await ``wait_for_causes`` before it."""
        if cause is None:  # from a node without the feature
            return True
        handler.cause = cause
        handler.stamp = stamp
        handler.activity = self._activity
        self._activity.begin(handler, handler.key, cause)
        return (stamp is None and not cause.after) or self._order.admit(handler.key, cause, stamp)

    async def wait_for_causes(self, handler: RunningHandler, *, redirectable: bool) -> bool:
        """Wait until the agent has received the events that led to the handler's message.

        Returns False if one of them needs another host: a ``redirectable`` message has to follow it there.
        """
        woken = asyncio.Event()
        after = () if handler.cause is None else handler.cause.after
        redirectable = redirectable and not self._node.agents.chains.is_at(handler.key, handler.chain)
        waiter = Waiter(handler.key, after, handler.stamp, self._driver.now_s, woken.set, redirectable)
        self._order.hold(waiter)
        self._driver.schedule_flush()  # sets the timer
        try:
            await woken.wait()
        except asyncio.CancelledError:
            self._order.resume(waiter, starts=False)
            raise
        self._order.resume(waiter, starts=not waiter.redirected)
        if waiter.overdue is not None:
            logger.warning(
                "causal-order-skipped",
                "%s handles a message out of causal order: an earlier event from %s did not arrive within %g s",
                printable(handler.key),
                self._node.label(waiter.overdue.node),
                MAX_WAIT_S,
            )
        return not waiter.redirected

    # -- idleness ----------------------------------------------------------------------------------------------

    async def wait_until_idle(self, is_idle: Callable[[], bool], aborted: Callable[[], bool], timeout_s: float) -> None:
        """Wait until this process ``is_idle`` and all that it caused is handled, or until ``aborted``.

        ``timeout_s`` limits only the wait for other processes, and starts when this one is first idle.
        """
        driver = self._driver
        wait = self._node.idle_wait()
        began_s = None
        log_after_s = FIRST_LOG_S
        while await driver.wait_until(lambda: is_idle() or aborted(), None):
            now_s = driver.now_s
            # This process is idle. ``step`` asks the others, whose work may in turn give it more.
            if aborted() or driver.closed or not timeout_s or wait.step(now_s):
                return
            began_s = now_s if began_s is None else began_s
            if now_s >= began_s + timeout_s:
                text = "stop_when_idle() stopped waiting after idle_timeout_s=%g; work that it caused continues at %s"
                logger.warning("idle-wait-expired", text, timeout_s, self._describe(wait))
                return
            if now_s >= began_s + log_after_s:
                log_after_s = now_s - began_s + LOG_INTERVAL_S
                logger.info("idle-wait-continues", "stop_when_idle() is waiting for %s", self._describe(wait))
            if self._node.has_output:  # the requests of ``step``
                driver.schedule_flush()
            await driver.wait_for_change(min(wait.due_s, began_s + timeout_s))

    def _describe(self, wait: IdleWait) -> str:
        locations = []
        for node_id, agents in wait.awaited.items():
            location = self._node.label(node_id)
            if agents:
                location += f": {printable(', '.join(agents))}"
            locations.append(location)
        return "; ".join(locations) or "a process that has just joined"


# -- quarantine ----------------------------------------------------------------------------------------------------
# Restarts the messages that were running in a lost process, so that a poison message stands out from its neighbours.
#
# Most crashes are no message's fault, and handlers take minutes. So after one crash the poison candidates are only
# staggered, in groups that double. After a second they run one at a time, because a crash of a candidate that runs
# alone convicts it. If that takes too long, the rest run as a group. A crash of a group convicts nobody, but halves its
# members' next groups.

PAUSE_S = 0.25  # for each crash, before a retry
STAGGER_S = 0.25
ONE_BY_ONE_S = 5.0  # then the candidates that still wait run in groups
MAX_ROUND_S = 120.0  # a candidate that waits for a person must not hold up the others for longer


class Clearance(NamedTuple):
    """The permission for a poison candidate to start."""

    leave: Callable[[], None]
    """The function to call when the candidate has ended, or only waits. It may be called repeatedly."""
    group_size: int
    """How many candidates run in its group, if it has crashed twice; else 0."""


class _Candidate(NamedTuple):
    admitted: asyncio.Future[Clearance]
    max_group: float


class Quarantine:
    """The poison candidates of one process. Without ``pauses``, none of them waits for ``PAUSE_S``."""

    def __init__(self, *, pauses: bool = True) -> None:
        self._pauses = pauses
        self._staggered = _Rounds(STAGGER_S, lambda rounds, _: 1 << rounds, is_isolating=False)
        self._isolated = _Rounds(
            MAX_ROUND_S, lambda _, age_s: 1 if age_s < ONE_BY_ONE_S else math.inf, is_isolating=True
        )

    async def enter(self, crashes: int, *, max_group: float = 1, pauses: bool = True) -> Clearance:
        """Wait until a candidate may start. After two crashes, it runs in a group of at most ``max_group``."""
        pause_s = PAUSE_S * crashes if pauses and self._pauses else 0
        await asyncio.sleep(pause_s)
        if crashes == 1:
            return await self._staggered.enter(math.inf)
        return await self._isolated.enter(max_group)


class _Rounds:
    """Admits one group at a time. A round ends when all its members have left, or after ``round_s``.

    ``size`` gives a group's size from the number of earlier rounds, and the time since the queue was last empty.
    """

    def __init__(self, round_s: float, size: Callable[[int, float], float], *, is_isolating: bool) -> None:
        self._round_s = round_s
        self._size = size
        self._is_isolating = is_isolating
        self._waiting: deque[_Candidate] = deque()
        self._running: set[asyncio.Future[Clearance]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._rounds = 0
        self._since_s = 0.0

    async def enter(self, max_group: float) -> Clearance:
        loop = asyncio.get_running_loop()
        admitted: asyncio.Future[Clearance] = loop.create_future()
        self._waiting.append(_Candidate(admitted, max_group))
        if self._timer is None:
            self._rounds = 0
            self._since_s = loop.time()
            self._next_round()
        try:
            return await admitted
        except asyncio.CancelledError:
            self._leave(admitted)
            raise

    def _leave(self, member: asyncio.Future[Clearance]) -> None:
        if member in self._running:
            self._running.remove(member)
            if not self._running and not member.get_loop().is_closed():  # else its task is being garbage-collected
                self._next_round()

    def _next_round(self) -> None:
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
        size = self._size(min(self._rounds, 32), loop.time() - self._since_s)
        group: list[asyncio.Future[Clearance]] = []
        while self._waiting and len(group) < min(size, self._waiting[0].max_group):
            candidate = self._waiting.popleft()
            if not candidate.admitted.done():
                group.append(candidate.admitted)
                size = min(size, candidate.max_group)
        self._running = set(group)
        self._rounds = self._rounds + 1
        self._timer = loop.call_later(self._round_s, self._next_round) if group else None
        for member in group:
            member.set_result(Clearance(partial(self._leave, member), len(group) * self._is_isolating))
