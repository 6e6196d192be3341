"""Closes dropped instances, and lets each agent's next instance wait for that.

``close`` typically releases something that is named after the agent, such as a sandbox. If the next instance had been
created meanwhile, it would lose its own. The wait ends after ``CLOSE_S``, so that a ``close`` that hangs can't block
its agent. It also ends if ``close`` calls its own agent, since only the next instance can answer.
"""

from __future__ import annotations

import asyncio
from typing import Any

from autogen_core import Agent, AgentId, BaseAgent

from zmqagents._inheritance import Send, call_watcher, context_without_runs
from zmqagents._logging import Log
from zmqagents._tasks import create_task, raise_if_interrupted, try_set_result
from zmqagents._text import printable
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.tasks import Tasks

logger = Log()
autogen_logger = Log("autogen_core")

CLOSE_S = 10.0  # a third of the usual drain_timeout_s, so that a stopping process can still hand its agents over


class _Closing:
    """One running ``close``, and the ``CallWatcher`` of its task."""

    def __init__(self, key: AgentKey) -> None:
        self.key = key
        loop = asyncio.get_running_loop()
        self.released: asyncio.Future[None] = loop.create_future()
        """Resolves when the next instance may be created."""
        self._timer = loop.call_later(CLOSE_S, self._give_up)

    async def run(self, agent: Agent) -> None:
        call_watcher.set(self)
        await close_agent(self.key, agent)

    async def __call__(self, _message: Any, recipient: AgentId, send: Send, _is_idempotent: object) -> Any:
        if str(recipient) == self.key:
            self.release()
        return await send()

    def release(self) -> None:
        self._timer.cancel()
        try_set_result(self.released, None)

    def _give_up(self) -> None:
        logger.warning(
            "agent-close-overdue",
            "close() of %s is still running after %g s; the agent's next instance no longer waits for it",
            printable(self.key),
            CLOSE_S,
        )
        self.release()


class Closings:
    """The running ``close`` calls of one runtime's dropped instances."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[None], _Closing] = {}
        self._latest: dict[AgentKey, _Closing] = {}

    def start(self, key: AgentKey, agent: Agent, tasks: Tasks | None = None) -> asyncio.Task[None] | None:
        """Close a dropped instance in a new task, and return that; None if its class has nothing to close."""
        if not has_close(agent):
            return None
        closing = self._latest[key] = _Closing(key)
        spawn = create_task if tasks is None else tasks.spawn
        task = spawn(closing.run(agent), context=context_without_runs())  # a cut-off handler's deadline has passed
        self._tasks[task] = closing
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        closing = self._tasks.pop(task)
        closing.release()
        if self._latest.get(closing.key) is closing:
            del self._latest[closing.key]

    def awaited(self, key: AgentKey) -> asyncio.Future[None] | None:
        """Return the future that the agent's next instance has to wait for, if any. Don't cancel it."""
        closing = self._latest.get(key)
        if closing is None or closing.released.done():
            return None
        return closing.released

    def release_if_caller(self, key: AgentKey) -> None:
        """End the wait if it is the agent's own ``close`` that needs an instance, as for ``agent_save_state``."""
        watcher = call_watcher.get()
        if isinstance(watcher, _Closing) and watcher is self._latest.get(key):
            watcher.release()

    def release_all(self) -> None:
        """End all waits. The ``close`` calls continue."""
        for closing in self._latest.values():
            closing.release()
        self._latest.clear()

    async def wait_for_all(self, timeout_s: float) -> list[AgentKey]:
        """Wait for all ``close`` calls, and return the agents whose calls still run."""
        loop = asyncio.get_running_loop()
        running = {task: closing.key for task, closing in self._tasks.items() if task.get_loop() is loop}
        if running:
            await asyncio.wait(running, timeout=timeout_s)
        return [key for task, key in running.items() if not task.done()]


def has_close(agent: Agent) -> bool:
    """Return whether the agent's class has a ``close`` that does anything."""
    return getattr(type(agent), "close", None) is not BaseAgent.close


def is_in_close() -> bool:
    """Return whether the calling code belongs to the ``close`` of a dropped instance."""
    return isinstance(call_watcher.get(), _Closing)


async def close_agent(key: AgentKey, agent: Agent) -> None:
    """Call the agent's ``close`` method. If it fails, log the exception instead of raising it."""
    try:
        await agent.close()
    except BaseException as error:
        raise_if_interrupted(error)
        autogen_logger.exception("agent-close-failed", "%s raised in close()", printable(key))
