"""One ``ask_all``: a call to each subscriber of a topic, as Erlang's ``multi_call`` makes one to each node.

Subscribers are known from three sources: the members' records, the processes that evaluate custom subscriptions, and
the table of absent hosts. Each call starts as soon as its subscriber is known, so a slow source delays no other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

from autogen_core import AgentId, CancellationToken, TopicId

from zmqagents._tasks import Exit, catch_exit, create_task, raise_if_interrupted, result_or_exit, setting
from zmqagents.errors import CallTimeoutError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.cluster.absence_exchange import AbsenceExchange
from zmqagents.runtime.cluster.absences import AbsentHosts, agents_of
from zmqagents.runtime.context import HostWait, host_wait
from zmqagents.runtime.events.recipients import MATCH
from zmqagents.runtime.operations.requests import NoResponse, Operations


class Multicall:
    """The calls of one ``ask_all``. ``send`` makes one; the subscribers must be known after ``search_s``."""

    def __init__(
        self,
        node: Node,
        operations: Operations,
        absent: AbsentHosts,
        exchange: AbsenceExchange,
        *,
        topic: TopicId,
        sender: AgentId | None,
        send: Callable[[AgentId], Awaitable[Any]],
        search_s: float,
    ) -> None:
        self._node = node
        self._operations = operations
        self._absent = absent
        self._exchange = exchange
        self._topic = topic
        self._sender = sender
        self._send = send
        self._search_s = search_s
        self._calls: dict[AgentId, asyncio.Task[Any]] = {}
        self._unknown: dict[AgentId, Exception] = {}
        """The agents of processes that could not evaluate their custom subscriptions, with the reason."""
        self._gap: Exception | None = None
        """Why a subscriber may be missing that can't be named."""

    async def run(self, token: CancellationToken | None) -> dict[AgentId, Any]:
        """Return each subscriber's response or error, sorted by agent. Raises rather than seem complete."""
        directory = self._node.directory
        subscribers = (f"{agent_type}/{self._topic.source}" for agent_type in directory.agent_types(self._topic.type))
        self._call(key for key in subscribers if not self._absent.is_retired(key))
        searches = [create_task(self._match_at(owner)) for owner in directory.opaque_owners]
        searches.append(create_task(self._add_absent()))
        if token is not None:
            for search in searches:
                token.link_future(search)
        try:
            await asyncio.gather(*searches)
            await asyncio.gather(*self._calls.values())
        finally:
            await _end([*searches, *self._calls.values()])
        results = self._unknown | {agent: result_or_exit(call.result()) for agent, call in self._calls.items()}
        if self._gap is not None and not any(isinstance(result, BaseException) for result in results.values()):
            raise self._gap
        return {agent: results[agent] for agent in sorted(results, key=str)}

    async def _add_absent(self) -> None:
        if not await self._exchange.learn(self._search_s):
            self._gap = CallTimeoutError("ask_all may have missed a subscriber: no member has said who is absent")
        self._call(self._absent.subscribers(self._topic.type, self._topic.source))

    async def _match_at(self, owner: NodeId) -> None:
        record = self._node.membership.get(owner)
        topic = self._topic
        keys = await self._operations.try_ask(owner, MATCH, (topic.type, topic.source), timeout_s=self._search_s)
        if not isinstance(keys, NoResponse):
            self._call(keys)
            return
        error = keys.error
        error.add_note(f"ask_all could not evaluate the custom subscriptions of {self._node.label(owner)}")
        self._gap = error
        if record is not None:
            agents = self._agents(agents_of(record.types, record.pinned, topic.source))
            self._unknown.update(dict.fromkeys(agents, error))

    def _agents(self, keys: Iterable[AgentKey]) -> list[AgentId]:
        agents = []
        for key in keys:
            with suppress(ValueError):  # a subscription may name a type that no agent can have
                agents.append(AgentId.from_str(key))
        return [agent for agent in agents if agent != self._sender]

    def _call(self, keys: Iterable[AgentKey]) -> None:
        for agent in self._agents(keys):
            if agent not in self._calls:  # its task is the caller's own, like one of ``asyncio.gather``
                self._calls[agent] = asyncio.ensure_future(self._result_of(agent))

    async def _result_of(self, agent: AgentId) -> Any | Exit:
        try:
            with setting(host_wait, HostWait.NONE):
                return await catch_exit(self._send(agent))
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # noqa: BLE001 - a handler may raise anything
            raise_if_interrupted(error)
            return error


async def _end(tasks: list[asyncio.Task[Any]]) -> None:
    """Cancel the tasks that still run, and wait for them."""
    running = [task for task in tasks if task.cancel()]
    if running:
        await asyncio.wait(running)
