"""Waits for the node that takes a call: ``protocol/agents/call_route.py`` decides which, and for how long."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Protocol

from autogen_core import CancellationToken

from zmqagents._text import check_text
from zmqagents.config import RuntimeConfig
from zmqagents.driver import Driver
from zmqagents.errors import CallTimeoutError, PolicyConflictError, RuntimeNotStartedError
from zmqagents.protocol.agents.call_route import CallRoute, End
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.members.directory import PolicyConflict
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, ChainId, NodeId, agent_type_of
from zmqagents.runtime.activations.placement import conflict_text
from zmqagents.runtime.serialization.exceptions import AgentNotFound, mark_unavailable

WARN_AFTER_S = 5.0  # by default a search ends by then, with an error


class Clues(Protocol):
    """Why an agent may not be found."""

    def explain(self, agent_type: str) -> str:
        """What may be the reason, or else what to check."""

    def warn_of_absent(self, agent_type: str) -> None:
        """Log that something still waits for a process that hosts the type, unless that is known."""


class Route:
    """The search for the agent of one call. Times are those of the event loop's clock."""

    __slots__ = ("_clues", "_config", "_driver", "_route", "_seeking", "_started_s", "_token", "ended")

    def __init__(
        self,
        config: RuntimeConfig,
        driver: Driver,
        clues: Clues,
        seeking: Counter[str],
        key: AgentKey,
        *,
        deadline_s: float | None,
        began_s: float,
        chain: ChainId | None,
        token: CancellationToken | None = None,
        type_name: str = "",
        cause: f.Cause | None = None,
        is_ordered: bool = False,
    ) -> None:
        """``seeking`` counts, by agent type, the searches that wait. ``CallRoute`` explains the last three arguments.

        Raises SerializationError for an invalid id.
        """
        check_text("the agent id", key)
        self._config = config
        self._driver = driver
        self._clues = clues
        self._started_s = began_s
        self._token = token
        self._seeking = seeking
        self._route = CallRoute(
            driver.node.agents,
            key,
            chain,
            deadline_s,
            config.discovery_timeout_s,
            type_name=type_name,
            cause=cause,
            is_ordered=is_ordered,
        )
        self.ended = self._route.ended

    @property
    def hops(self) -> int:
        """How many nodes have passed the call on since it last waited."""
        return self._route.hops

    async def next(self, *, enter: bool = True) -> NodeId:
        """The node to send the call to; waits until there is one. AgentNotFound after ``discovery_timeout_s``.

        If it is this node, the call has been admitted to the agent, unless ``enter`` is false.
        """
        driver = self._driver
        listens = False
        while not isinstance(step := self._route.next(driver.now_s, enter=enter), bytes):
            if driver.closed:
                raise RuntimeNotStartedError("the runtime was stopped before the message was sent")
            if isinstance(step, End):
                raise self._error(step)
            if driver.node.has_output:
                driver.schedule_flush()
            if self._token is not None and not listens:
                listens = True
                self._token.add_callback(driver.changed)
            self._check_cancelled()
            await self._wait(step.until_s)
            self._check_cancelled()
        return step

    async def _wait(self, until_s: float) -> None:
        agent_type = agent_type_of(self._route.key)
        warn_at_s = self._started_s + WARN_AFTER_S
        self._seeking[agent_type] += 1
        try:
            await self._driver.wait_for_change(warn_at_s if self._driver.now_s < warn_at_s < until_s else until_s)
            if warn_at_s <= self._driver.now_s < until_s:
                self._clues.warn_of_absent(agent_type)
        finally:
            self._seeking[agent_type] -= 1
            if not self._seeking[agent_type]:
                del self._seeking[agent_type]

    def _check_cancelled(self) -> None:
        if self._token is not None and self._token.is_cancelled():
            raise asyncio.CancelledError

    def should_retry(self, node_id: NodeId, outcome: f.Reply | f.Error | CallFailure) -> bool:
        """Whether the call has certainly not run, and should be sent again. ``next`` says where."""
        return self._route.should_retry(node_id, outcome, self._driver.now_s)

    def _error(self, end: End) -> PolicyConflictError | AgentNotFound | CallTimeoutError:
        node, key = self._driver.node, self._route.key
        agent_type = agent_type_of(key)
        policy = node.directory.policy(agent_type)
        if isinstance(policy, PolicyConflict):
            return PolicyConflictError(conflict_text(policy, node.label), peer=node.label(policy.one))
        hosted = node.directory.process_count(agent_type) > 0
        no_host = f"no process of cluster {node.record.cluster!r} hosts agent type {agent_type!r}"
        if end is End.LATE:
            why = "it was migrating, or a busy process may have it"
            if not hosted:
                why = f"{no_host}. {self._clues.explain(agent_type)}"
            waited_s = self._route.deadline_s - self._started_s
            late = CallTimeoutError(f"the call did not reach {key} within {waited_s:.3g} s: {why}", executed=False)
            return late if hosted else mark_unavailable(late, agent_type)
        why = f"no process that hosts agent type {agent_type!r} takes calls for {key}" if hosted else no_host
        error = AgentNotFound(
            f"{why}: waited {self._config.discovery_timeout_s:g} s. {self._clues.explain(agent_type)}"
            " `await runtime.wait_for_agents(...)` waits longer."
        )
        return mark_unavailable(error, agent_type)
