"""Creates the adapters of one hosted agent, and closes what was created for them.

Only comparison can tell what a factory creates from what it reuses: a resource that occurs in two of its results is
shared, and is never closed.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from enum import Enum
from typing import Any
from weakref import finalize

from zmqagents._logging import Log
from zmqagents.conversations.adapter import Adapter
from zmqagents.conversations.hosting.captured import Captures
from zmqagents.conversations.hosting.repeats import WatchedTurn
from zmqagents.conversations.objects import in_factory
from zmqagents.runtime.api.current_job import warn_of_tool_change

logger = Log()

_uses: dict[int, int] = {}
"""How many results of factories have had a resource, by its ``id``. Several hosted agents may share one."""


class Loss(Enum):
    """Why a conversation gets another agent from its factory, and how to avoid that."""

    UNLOADED = "it is unloaded to bound memory", "pass idle_s=math.inf to host() to unload none"
    IDLE = "it is unloaded after idle_s", "pass idle_s=math.inf to host() to unload none"
    RELOADED = "it was reset, or loaded from the store, as after a restart", "have the tools store what must last"
    STILL_RUNNING = "an aborted turn is still running", "don't suppress CancelledError"
    NOT_RECOVERED = "its agent can't be rolled back", "see Adapter.recover, or a workflow's on_checkpoint_restore"

    @property
    def is_expected(self) -> bool:
        """Whether the application has chosen it, or no host could avoid it."""
        return self in (Loss.IDLE, Loss.RELOADED)


async def result_of(factory: Callable[[], object]) -> object:
    """Call a synchronous or asynchronous factory."""
    with in_factory():
        result = factory()
        return await result if inspect.iscoroutine(result) else result


class AgentSource:
    """The source of one hosted agent's adapters. ``first`` is the hosted object, or the first result of ``factory``."""

    def __init__(self, adapter_class: type[Adapter[Any]], first: object, factory: Callable[[], object] | None) -> None:
        self._adapter_class = adapter_class
        self._factory = factory
        self._agent = first
        self._created = 0
        self._first_captures: Captures | None = None
        self._unsaved: dict[int, Captures] = {}
        """The state that each factory-made agent has outside its snapshot, by the ``id`` of its open adapter."""
        self._varying = ""
        """A description of an immutable value that differs between the factory's results."""
        self._log = Log()
        self.first = self._adapt(first)
        self._unused = [self.first]

    @property
    def is_shared(self) -> bool:
        """Whether all conversations have the same agent."""
        return self._factory is None

    async def create(self) -> Adapter[Any]:
        """Return the adapter for a conversation. Raises what the factory raises."""
        if self._factory is None:
            return self._adapter_class._create(self._agent, is_shared=True)  # noqa: SLF001
        return self._unused.pop() if self._unused else self._adapt(await result_of(self._factory))

    def _adapt(self, agent: object) -> Adapter[Any]:
        if not self._adapter_class.accepts(agent):
            raise TypeError(f"the function given to host() has to return an agent each time, not {agent!r:.80}")
        captures = None if self.is_shared else Captures(agent, self._first_captures)  # before the adapter adds to it
        adapter = self._adapter_class._create(agent, is_shared=self.is_shared)  # noqa: SLF001
        self._first_captures = self._first_captures or captures
        if captures is not None and captures.state:
            self._unsaved[id(adapter)] = captures
        if captures is not None and captures.varying:
            self._varying = captures.varying
        self._created += 1
        for key, owner in {id(resource.owner): resource.owner for resource in adapter.resources()}.items():
            if key not in _uses:
                try:
                    finalize(owner, _uses.pop, key, None).atexit = False
                except TypeError:  # it has no weak references, so its id might come to stand for another object
                    continue
            _uses[key] = _uses.get(key, 0) + (2 if self.is_shared else 1)
        return adapter

    def _unsaved_in(self, adapter: Adapter[Any]) -> str:
        captures = self._unsaved.get(id(adapter))
        return "" if captures is None else captures.state

    def watch_for_repeats(self, adapter: Adapter[Any], turn: WatchedTurn) -> None:
        """Warn if the turn changes unsaved state again while replaying a turn that this adapter's agent began."""

        def warn(state: str) -> None:
            text = f"a replay has changed {state} again, outside a step: change it in a tool, or make that idempotent"
            if adapter is not self.first:
                warn_of_tool_change("replay-repeats-change", text)
            else:  # nothing counts as shared in the first result, so others may have changed it
                self._log.warn_once(
                    "replay-repeats-change", None, "unless the factory of %r shares it, %s", turn.identity.agent, text
                )

        if (captures := self._unsaved.get(id(adapter))) is not None:
            turn.watch(captures.readers, warn)

    def can_replace(self, adapter: Adapter[Any], name: str) -> bool:
        """Return whether a new adapter could replace this one without losing state. Logs once why not."""
        if self.is_shared:
            return True
        unsaved = self._unsaved_in(adapter)
        # Nothing counts as shared in the first result, so it may be the only one that has to stay.
        if unsaved and adapter is not self.first:
            self._log.warn_once(
                "conversations-never-unloaded",
                None,
                "the conversations of %r stay in memory, because each agent from its factory has state that is not"
                " persisted: %s. If they may lose it, pass idle_s= to host()",
                name,
                unsaved,
            )
        return not unsaved

    def report(self, loss: Loss, adapter: Adapter[Any], name: str) -> None:
        """Log once for each cause that a conversation loses what the factory had created for it.

        Inspection may miss state, so only an expected loss depends on what it has found.
        """
        found = self._unsaved_in(adapter) or self._varying
        if self.is_shared or (loss.is_expected and not found):
            return
        cause, remedy = loss.value
        self._log.warn_once(
            "conversation-agent-replaced",
            loss,
            "a conversation of %r gets a new agent from its factory, because %s. Its history is retained, but not what"
            " the factory had created for it%s: %s. This is logged once",
            name,
            cause,
            f", which may include {found}" if found else "",
            remedy,
        )
        self._log.is_due("conversation-agent-replaced", Loss.RELOADED)  # silences it: it may follow from any other

    async def close(self, adapter: Adapter[Any]) -> None:
        """Close the resources that only this adapter has. What they raise is logged."""
        self._unsaved.pop(id(adapter), None)
        resources = {id(resource.owner): resource for resource in adapter.resources()}
        if self._factory is None or not resources:
            return
        if self._created == 1:  # only a second result shows what the factory reuses; the next conversation gets it
            try:
                self._unused.append(self._adapt(await result_of(self._factory)))
            except Exception:
                logger.debug(
                    "factory-check-failed",
                    "the factory has raised, so its only agent counts as unshared",
                    exc_info=True,
                )
        for key, resource in resources.items():
            if _uses.get(key) == 1:
                try:
                    await resource.close()
                except Exception:
                    logger.exception(
                        "resource-close-failed", "closing %s of a hosted agent failed", type(resource.owner).__name__
                    )
