"""The agent types that this process hosts, and the construction of their instances."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeAlias, cast

from autogen_core import Agent, AgentId, AgentInstantiationContext, AgentRuntime, AgentType

from zmqagents._logging import get_logger
from zmqagents._tasks import raise_if_interrupted
from zmqagents._text import printable
from zmqagents.runtime.autogen_compat import warn_of_unhandled_calls
from zmqagents.runtime.telemetry.event_log import EventLog

logger = get_logger("autogen_core")

Factory: TypeAlias = (
    Callable[[], Agent | Awaitable[Agent]] | Callable[[AgentRuntime, AgentId], Agent | Awaitable[Agent]]
)

_VARIADIC = frozenset({inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD})


class Factories:
    """Registration fails, and factories are called, as in AutoGen's own runtime. Agents are bound to ``runtime``."""

    def __init__(self, runtime: AgentRuntime, log: EventLog) -> None:
        self._runtime = runtime
        self._log = log
        self._factories: dict[str, Factory] = {}
        self.classes: dict[str, type[Agent] | None] = {}
        """The types that have a factory, with the class of their agents if it is known."""
        self.keyless: set[str] = set()
        """Types whose agents live in all their hosts at once, so that no host has *the* state."""
        self._pinned_classes: dict[str, type[Agent]] = {}
        warn_of_unhandled_calls(runtime)

    def add(self, agent_type: str, factory: Factory, expected_class: type[Agent] | None, *, keyed: bool) -> None:
        """Host a type. Raises ValueError if it is registered already."""
        if self.hosts(agent_type):
            raise ValueError(f"Agent with type {AgentType(agent_type)} already exists.")
        self._factories[agent_type] = factory
        self.classes[agent_type] = expected_class
        if not keyed:
            self.keyless.add(agent_type)

    def remove(self, agent_type: str) -> None:
        """Stop hosting a type that has no instances."""
        self._factories.pop(agent_type, None)
        self.classes.pop(agent_type, None)

    async def bind(self, agent: Agent, identity: AgentId) -> None:
        """Accept an instance that the application has created. Raises ValueError if its type forbids that."""
        if identity.type in self._factories:
            raise ValueError("Agent factories and agent instances cannot be registered to the same type.")
        if self._pinned_classes.setdefault(identity.type, type(agent)) is not type(agent):
            raise ValueError("Agent instances must be the same object type.")
        await agent.bind_id_and_runtime(id=identity, runtime=self._runtime)

    def hosts(self, agent_type: str) -> bool:
        """Whether the type has a factory or registered instances."""
        return agent_type in self._factories or agent_type in self._pinned_classes

    def call(self, identity: AgentId) -> Agent | Awaitable[Agent]:
        """Call the factory without suspending. The result of an asynchronous one has to be passed to ``create``.

        Raises LookupError if the type is not hosted here, else what the factory raises.
        """
        factory = self._factory_of(identity)
        with self._constructing(identity):
            created = self._call(factory, identity)
            return created if inspect.isawaitable(created) else self._checked(created, identity)

    async def create(self, identity: AgentId, started: Agent | Awaitable[Agent] | None = None) -> Agent:
        """A new instance. ``started`` is the result of ``call``, if the factory was called already."""
        created = self.call(identity) if started is None else started
        if not inspect.isawaitable(created):
            return created
        with self._constructing(identity):
            return self._checked(await created, identity)

    def _factory_of(self, identity: AgentId) -> Factory:
        factory = self._factories.get(identity.type)
        if factory is not None:
            return factory
        if identity.type in self._pinned_classes:
            error: Exception = RuntimeError(
                "Agent factory was invoked for an agent instance that was not registered. This is likely due to the"
                " agent type being incorrectly subscribed to a topic. If this exception occurs when publishing a"
                " message to the DefaultTopicId, then it is likely that `skip_class_subscriptions` needs to be turned"
                " off when registering the agent."
            )
            self._log.construction_exception(identity, error)
            raise error
        raise LookupError(f"Agent with name {identity.type} not found.")

    @contextmanager
    def _constructing(self, identity: AgentId) -> Iterator[None]:
        with AgentInstantiationContext.populate_context((self._runtime, identity)):
            try:
                yield
            except BaseException as error:
                raise_if_interrupted(error)
                self._log.construction_exception(identity, error)
                logger.exception("Error constructing agent %s", printable(str(identity)))
                raise

    def _checked(self, agent: Agent, identity: AgentId) -> Agent:
        expected = self.classes.get(identity.type)
        if expected is not None and not isinstance(agent, expected):
            raise ValueError(
                f"Factory registered using the wrong type: expected {expected.__name__}, got {type(agent).__name__}"
            )
        return agent

    def _call(self, factory: Factory, identity: AgentId) -> Agent | Awaitable[Agent]:
        parameters = inspect.signature(factory).parameters.values()
        required = sum(one.default is one.empty and one.kind not in _VARIADIC for one in parameters)
        if required == 0:
            return cast("Callable[[], Agent | Awaitable[Agent]]", factory)()
        if required != 2:
            raise ValueError("Agent factory must take 0 or 2 arguments.")
        warnings.warn(
            "Agent factories that take two arguments are deprecated. Use AgentInstantiationContext instead."
            " Two arg factories will be removed in a future version.",
            stacklevel=2,
        )
        return cast("Callable[[AgentRuntime, AgentId], Agent | Awaitable[Agent]]", factory)(self._runtime, identity)
