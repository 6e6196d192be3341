"""The asyncio side of causal order and idle detection; the algorithms are in ``protocol/causality``."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import ExitStack
from typing import TypeAlias

from autogen_core import AgentId

from zmqagents._text import printable
from zmqagents.driver import Driver
from zmqagents.protocol.causality.ancestry import Ancestry, origin_of
from zmqagents.protocol.causality.idle import IdleWait
from zmqagents.protocol.causality.order import MAX_WAIT_S, Waiter
from zmqagents.protocol.wire.frames import Cause, Stamp
from zmqagents.runtime.context import RunningHandler, running_handler
from zmqagents.runtime.identities import agent_key

logger = logging.getLogger("zmqagents")

FIRST_LOG_S = 5.0  # of a wait for other processes
LOG_INTERVAL_S = 30.0

Stamped: TypeAlias = tuple[Cause | None, Stamp | None]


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
        self._root = Cause(self._origin, ())
        """The cause of messages that are sent from outside a handler."""

    # -- sending -----------------------------------------------------------------------------------------------

    def _ancestry(self) -> Ancestry | None:
        """That of the handler that runs this task, or started it; None outside this runtime's handlers."""
        handler = running_handler()
        if handler is None or handler.chains is not self._node.agents.chains:
            return None
        if handler.ancestry is None:
            handler.ancestry = Ancestry(self._origin, handler.key, handler.cause, handler.stamp)
        return handler.ancestry

    def cause(self) -> Cause:
        """The cause of a message that is sent now."""
        ancestry = self._ancestry()
        return self._root if ancestry is None else ancestry.cause()

    def stamp(self, sender: AgentId | None, audience: bytes) -> Stamped:
        """The cause and the stamp of an event that is published now."""
        stamp = self._order.stamp(None if sender is None else agent_key(sender), audience)
        ancestry = self._ancestry()
        return self._root if ancestry is None else ancestry.publish(stamp), stamp

    def sending(self) -> ExitStack:
        """Count a message that has to wait as work until the result is closed: its handler may end first."""
        work, handler = ExitStack(), running_handler()
        if handler is not None:
            self._activity.begin(work, handler.key, self.cause())
            work.callback(self._activity.end, work, None)
        return work

    # -- handling ----------------------------------------------------------------------------------------------

    def enter(self, handler: RunningHandler, cause: Cause | None, stamp: Stamp | None = None) -> bool:
        """Count the handler as work until it ends. If this returns False, await ``wait_for_causes`` before it."""
        if cause is None:  # from a node without the feature
            return True
        handler.cause, handler.stamp, handler.activity = cause, stamp, self._activity
        self._activity.begin(handler, handler.key, cause)
        return (stamp is None and not cause.after) or self._order.admit(handler.key, cause, stamp)

    async def wait_for_causes(self, handler: RunningHandler, *, movable: bool) -> bool:
        """Wait until the agent has received the events that led to the handler's message.

        Returns False if one of them needs another host: a ``movable`` message has to follow it there.
        """
        woken = asyncio.Event()
        after = () if handler.cause is None else handler.cause.after
        movable = movable and not self._node.agents.chains.is_at(handler.key, handler.chain)
        waiter = Waiter(handler.key, after, handler.stamp, self._driver.now_s, woken.set, movable)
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
                "%s handles a message ahead of an event that led to it: the event from %s did not arrive within %g s",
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
        driver, wait = self._driver, self._node.idle_wait()
        began_s, log_after_s = None, FIRST_LOG_S
        while await driver.wait_until(lambda: is_idle() or aborted(), None):
            now_s = driver.now_s
            if aborted() or driver.closed or not timeout_s or wait.step(now_s):
                return
            began_s = now_s if began_s is None else began_s
            if now_s >= began_s + timeout_s:
                text = "stop_when_idle() stopped waiting after idle_timeout_s=%g; work that it caused continues at %s"
                logger.warning(text, timeout_s, self._describe(wait))
                return
            if now_s >= began_s + log_after_s:
                log_after_s = now_s - began_s + LOG_INTERVAL_S
                logger.info("stop_when_idle() is waiting for %s", self._describe(wait))
            if self._node.has_output:
                driver.schedule_flush()
            await driver.wait_for_change(min(wait.due_s, began_s + timeout_s))

    def _describe(self, wait: IdleWait) -> str:
        places = [
            self._node.label(node_id) + (f": {printable(', '.join(agents))}" if agents else "")
            for node_id, agents in wait.awaited.items()
        ]
        return "; ".join(places) or "a process that has just joined"
