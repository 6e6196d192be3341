"""Registers this process's agent types, and constructs their instances."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeAlias, cast
from weakref import WeakSet

from autogen_core import Agent, AgentId, AgentInstantiationContext, AgentRuntime, AgentType

from zmqagents._inheritance import call_without_runs
from zmqagents._logging import Log
from zmqagents._tasks import raise_if_interrupted
from zmqagents._text import printable
from zmqagents.runtime.autogen_compat import warn_of_unhandled_calls
from zmqagents.runtime.context import is_running_job
from zmqagents.runtime.telemetry.event_log import EventLog

logger = Log("autogen_core")

Factory: TypeAlias = (
    Callable[[], Agent | Awaitable[Agent]] | Callable[[AgentRuntime, AgentId], Agent | Awaitable[Agent]]
)

_VARIADIC = frozenset({inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD})


class Factories:
    """The registered agent factories, which construct agents by the rules of AutoGen's own runtime."""

    def __init__(
        self,
        runtime: AgentRuntime,
        log: EventLog,
        on_other_class: Callable[[str, type[Agent] | None, type[Agent]], None] = lambda *_: None,
    ) -> None:
        """``on_other_class`` gets a type, its registered class and each other actual class, which it may refuse."""
        self._runtime = runtime
        self._log = log
        self._factories: dict[str, Factory] = {}
        self._argument_counts: dict[str, int] = {}
        """The number of required arguments of each factory that has been called."""
        self.classes: dict[str, type[Agent] | None] = {}
        """The agent class of each type that has a factory; None if the class is unknown."""
        self.stateless: set[str] = set()
        """The types whose agents may run on several hosts at once, and so are never persisted."""
        self._instance_classes: dict[str, type[Agent]] = {}
        self._on_other_class = on_other_class
        self._other_classes: dict[str, WeakSet[type[Agent]]] = {}
        """The classes that ``on_other_class`` has accepted, by type. A factory may define one in each call."""
        warn_of_unhandled_calls(runtime, is_running_job)

    def add(self, agent_type: str, factory: Factory, expected_class: type[Agent] | None, *, keyed: bool) -> None:
        """Register the factory of an agent type. Raises ValueError if the type is already registered.

        An ``expected_class`` of None accepts any class. ``keyed`` says that each agent lives on only one host.
        """
        if self.hosts(agent_type):
            raise ValueError(f"Agent with type {AgentType(agent_type)} already exists.")
        if not keyed:  # first, or another thread's runtime could take the type for a keyed one
            self.stateless.add(agent_type)
        self._factories[agent_type] = factory
        self.classes[agent_type] = expected_class

    def remove(self, agent_type: str) -> None:
        """Unregister the factory of an agent type, which must have no instances."""
        self._factories.pop(agent_type, None)
        self._argument_counts.pop(agent_type, None)
        self.classes.pop(agent_type, None)
        self._other_classes.pop(agent_type, None)

    async def bind(self, agent: Agent, identity: AgentId) -> None:
        """Give an existing agent instance its id and its runtime.

        Raises ValueError if its type is registered with a factory, or with an instance of another class.
        """
        if identity.type in self._factories:
            raise ValueError("Agent factories and agent instances cannot be registered to the same type.")
        if self._instance_classes.setdefault(identity.type, type(agent)) is not type(agent):
            raise ValueError("Agent instances must be the same object type.")
        await agent.bind_id_and_runtime(id=identity, runtime=self._runtime)

    def hosts(self, agent_type: str) -> bool:
        """Return whether the agent type has a factory or registered instances in this process."""
        return agent_type in self._factories or agent_type in self._instance_classes

    def call(self, identity: AgentId) -> Agent | Awaitable[Agent]:
        """Call the agent's factory, and return the instance, or an awaitable to pass to ``create``.

        Raises LookupError if this process doesn't host the type, or what the factory raises.
        """
        # The agent will serve other senders too. Otherwise its DefaultTopicId would have the first one's key.
        return call_without_runs(lambda: self._construct(identity))

    def _construct(self, identity: AgentId) -> Agent | Awaitable[Agent]:
        factory = self._factory_of(identity)
        with self._constructing(identity):
            created = self._call(factory, identity)
            return created if inspect.isawaitable(created) else self._checked(created, identity)

    async def create(self, identity: AgentId, started: Agent | Awaitable[Agent] | None = None) -> Agent:
        """Construct a new instance of an agent. ``started`` is the result of ``call``, if that was made already."""
        created = self.call(identity) if started is None else started
        if not inspect.isawaitable(created):
            return created
        with self._constructing(identity):
            return self._checked(await created, identity)

    def _factory_of(self, identity: AgentId) -> Factory:
        factory = self._factories.get(identity.type)
        if factory is not None:
            return factory
        if identity.type in self._instance_classes:
            error: Exception = RuntimeError(
                "Agent factory was invoked for an agent instance that was not registered. This is likely due to the"
                " agent type being incorrectly subscribed to a topic. If this exception occurs when publishing a"
                " message to the DefaultTopicId, then it is likely that `skip_class_subscriptions` needs to be turned"
                f" off when registering the agent. Otherwise, start the process that registers {identity}."
            )
            self._log.construction_exception(identity, error)
            raise error
        raise LookupError(f"Agent with name {identity.type} not found.")

    @contextmanager
    def _constructing(self, identity: AgentId) -> Iterator[None]:
        """Set AutoGen's instantiation context for the block, and log any exception that passes."""
        with AgentInstantiationContext.populate_context((self._runtime, identity)):
            try:
                yield
            except BaseException as error:
                raise_if_interrupted(error)
                self._log.construction_exception(identity, error)
                logger.exception("agent-construction-failed", "Error constructing agent %s", printable(str(identity)))
                raise

    def _checked(self, agent: Agent, identity: AgentId) -> Agent:
        expected = self.classes.get(identity.type)
        if expected is not None and not isinstance(agent, expected):
            raise ValueError(
                f"Factory registered using the wrong type: expected {expected.__name__}, got {type(agent).__name__}"
            )
        if type(agent) is not expected and type(agent) not in self._other_classes.get(identity.type, ()):
            self._on_other_class(identity.type, expected, type(agent))
            self._other_classes.setdefault(identity.type, WeakSet()).add(type(agent))
        return agent

    def _call(self, factory: Factory, identity: AgentId) -> Agent | Awaitable[Agent]:
        required = self._argument_counts.get(identity.type)
        if required is None:
            required = self._argument_counts[identity.type] = _count_required(factory)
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


def _count_required(factory: Factory) -> int:
    parameters = inspect.signature(factory).parameters.values()
    return sum(parameter.default is parameter.empty and parameter.kind not in _VARIADIC for parameter in parameters)
