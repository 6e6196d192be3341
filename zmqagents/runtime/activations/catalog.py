"""The agents of this process: their factories, and the instances created so far.

The first message for an agent creates it. Messages that arrive while an asynchronous factory runs wait for the same
instance, and then go on in order. If the factory raises, each of them gets the exception, and the next message tries
again. A message that is cancelled meanwhile doesn't cancel the factory.
"""

from __future__ import annotations

import asyncio
import inspect
import warnings
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeAlias, cast

from autogen_core import Agent, AgentId, AgentInstantiationContext, AgentRuntime, AgentType

from zmqagents._logging import get_logger
from zmqagents._tasks import Exit, catch_exit, create_task, raise_if_interrupted
from zmqagents._text import printable
from zmqagents.errors import StateError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import IN_MEMORY
from zmqagents.runtime.activations.persistence import expire_s_of, snapshot_interval_s
from zmqagents.runtime.activations.state_manager import Activation, StateManager
from zmqagents.runtime.activations.usage import Usage
from zmqagents.runtime.autogen_compat import warn_of_unhandled_calls
from zmqagents.runtime.context import until
from zmqagents.runtime.identities import agent_id as parse_agent_id
from zmqagents.runtime.identities import agent_key
from zmqagents.runtime.serialization.exceptions import cancelled_itself
from zmqagents.runtime.serialization.state import decode_state
from zmqagents.runtime.tasks import is_cancelled
from zmqagents.runtime.telemetry.event_log import EventLog
from zmqagents.state.group_commit import GroupCommit

logger = get_logger("autogen_core")

Factory: TypeAlias = (
    Callable[[], Agent | Awaitable[Agent]] | Callable[[AgentRuntime, AgentId], Agent | Awaitable[Agent]]
)

_OF_ANY_NUMBER = frozenset({inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD})


class Catalog:
    """The factories and instances; ``runtime`` is passed to the agents."""

    def __init__(
        self, runtime: AgentRuntime, log: EventLog, store: GroupCommit | None = None, max_state_bytes: int = 1 << 27
    ) -> None:
        """``store`` keeps the states of agents; without one, they live in memory alone."""
        self._runtime = runtime
        self._log = log
        self._factories: dict[str, Factory] = {}
        self.factory_classes: dict[str, type[Agent] | None] = {}
        """The types that have a factory, with the class of their agents if it is known."""
        self._pinned_types: dict[str, type[Agent]] = {}
        self.pinned: dict[AgentKey, AgentId] = {}
        """The registered instances, which stay in this process."""
        self.instances: dict[AgentKey, Agent] = {}
        self.by_type: Counter[str] = Counter()
        """How many instances there are of each type: to count 100,000 would take long."""
        self.arrived: dict[AgentKey, bytes] = {}
        """Agents that have moved here and have not been created yet, with their states as JSON."""
        self._creations: dict[AgentKey, Creation] = {}
        self._keyless: set[str] = set()
        """Types whose agents live in all their hosts at once, so that no host's state is *the* state."""
        self.state_manager = None if store is None else StateManager(store, max_state_bytes, self._activation_ended)
        self.usage = Usage(store)
        self._unloaded: set[AgentKey] = set()
        """Instances whose state has to be loaded from the store before their next message."""
        self._closing: set[asyncio.Task[None]] = set()
        warn_of_unhandled_calls(runtime)

    # -- registration ------------------------------------------------------------------------------------------

    def add_factory(
        self, agent_type: str, factory: Factory, expected_class: type[Agent] | None, *, keyed: bool = True
    ) -> None:
        """Host the type. ``keyed`` is whether each of its agents lives in one process.

        Raises ValueError, as AutoGen does, if the type is known already.
        """
        if agent_type in self._factories or agent_type in self._pinned_types:
            raise ValueError(f"Agent with type {AgentType(agent_type)} already exists.")
        self._factories[agent_type] = factory
        self.factory_classes[agent_type] = expected_class
        if not keyed:
            self._keyless.add(agent_type)
        self._track_usage(agent_type, expected_class)

    def remove_factory(self, agent_type: str) -> None:
        """Stop hosting a type that has no instances."""
        self._factories.pop(agent_type, None)
        self.factory_classes.pop(agent_type, None)

    def _track_usage(self, agent_type: str, cls: type[Agent] | None) -> None:
        if agent_type in self._factories and agent_type not in self._keyless:
            self.usage.add_type(agent_type, expire_s_of(cls))

    async def add_instance(self, agent: Agent, identity: AgentId) -> None:
        """Register an instance that stays in this process. Raises ValueError, as AutoGen does, if it can't."""
        key = agent_key(identity)
        if key in self.instances:
            raise ValueError(f"Agent with id {identity} already exists.")
        if identity.type in self._factories:
            raise ValueError("Agent factories and agent instances cannot be registered to the same type.")
        if self._pinned_types.setdefault(identity.type, type(agent)) is not type(agent):
            raise ValueError("Agent instances must be the same object type.")
        await agent.bind_id_and_runtime(id=identity, runtime=self._runtime)
        self._add(key, agent)
        self.pinned[key] = identity
        if self._keeps(agent, identity.type):
            self._unloaded.add(key)

    def knows_type(self, agent_type: str) -> bool:
        """Whether the process hosts agents of this type."""
        return agent_type in self._factories or agent_type in self._pinned_types

    # -- activation --------------------------------------------------------------------------------------------

    def ready(self, key: AgentKey) -> Agent | None:
        """The instance, if it can handle a message at once: it exists, is up to date, and no message waits for it."""
        if key in self._creations or (
            self.state_manager is not None and not self._is_up_to_date(key, self.state_manager)
        ):
            return None
        return self.instances.get(key)

    def _is_up_to_date(self, key: AgentKey, state_manager: StateManager) -> bool:
        activation = state_manager.get(key)
        return key not in self._unloaded if activation is None else state_manager.is_fresh(activation)

    def _is_current(self, key: AgentKey, agent: Agent, came_s: float, state_manager: StateManager) -> bool:
        """Whether an instance that was made while a message waited is still in use, and not too old for the message.

        The process may have been frozen between asking the store for the state and getting it.
        """
        if not state_manager.is_open:
            return True
        activation = state_manager.get(key)
        if self.instances.get(key) is not agent or key in self._unloaded:
            return False
        return activation is None or state_manager.is_fresh(activation, came_s)

    def _keeps(self, agent: Agent, agent_type: str) -> bool:
        """Whether the store keeps this agent's state."""
        return (
            self.state_manager is not None
            and agent_type not in self._keyless
            and snapshot_interval_s(type(agent)) is not None
        )

    def class_of(self, key: AgentKey) -> type[Agent] | None:
        """The agent's class, if that is known."""
        agent = self.instances.get(key)
        return self.factory_classes.get(agent_type_of(key)) if agent is None else type(agent)

    def may_persist(self, key: AgentKey) -> bool:
        """Whether the agent is persisted. Until it exists, its factory may yet return a subclass that is."""
        agent = self.instances.get(key)
        return self.state_manager is not None if agent is None else self._keeps(agent, agent_type_of(key))

    def activation(self, key: AgentKey) -> Activation | None:
        """The agent's activation, if its state is kept."""
        return None if self.state_manager is None else self.state_manager.get(key)

    async def flush_state(self, key: AgentKey) -> bool:
        """Write the agent's state to the store, where its next home loads it. False if it has to go there by itself."""
        activation = self.activation(key)
        if self.state_manager is None or activation is None:
            return False
        try:
            await self.state_manager.commit(activation, at_once=True)
        except StateError:
            return activation.replaced
        return True

    def remove(self, key: AgentKey) -> Agent | None:
        """Forget the agent's state and its instance, which is returned if there is one."""
        self._abandon(key)
        self.arrived.pop(key, None)
        if self.state_manager is not None:
            self.state_manager.forget(key)
        return self._pop(key)

    def _add(self, key: AgentKey, agent: Agent) -> None:
        if key not in self.instances:
            self.by_type[agent_type_of(key)] += 1
        self.instances[key] = agent
        if expire_s_of(type(agent)) is not None:
            self._track_usage(agent_type_of(key), type(agent))
            self.usage.mark(key)

    def _pop(self, key: AgentKey) -> Agent | None:
        agent = self.instances.pop(key, None)
        self.usage.remove(key)
        if agent is not None:
            agent_type = agent_type_of(key)
            self.by_type[agent_type] -= 1
            if not self.by_type[agent_type]:
                del self.by_type[agent_type]
        return agent

    async def _restore(self, key: AgentKey, agent: Agent, state: Mapping[str, Any]) -> None:
        """Give the agent a state that its user has saved."""
        activation = self.activation(key)
        await agent.load_state(state)
        if self.state_manager is not None and activation is not None:
            await self.state_manager.commit(activation)

    async def _forget(self, key: AgentKey) -> None:
        """End the agent, and delete what the store has of it."""
        agent = self.remove(key)
        self.usage.erase(key)
        if self.state_manager is not None:
            await self.state_manager.delete(key)
        if agent is not None:
            await close_agent(key, agent)

    def _activation_ended(self, activation: Activation) -> None:
        """Another process has the agent, or its state was not kept: the next message loads it again."""
        key = activation.key
        if self.instances.get(key) is not activation.agent:
            return
        if key in self.pinned:
            self._unloaded.add(key)
            return
        self._pop(key)
        closing = create_task(close_agent(key, activation.agent))
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    async def get(self, key: AgentKey) -> Agent:
        """The instance, which is created if need be.

        Raises LookupError if its type is not hosted here, else what the factory raises.
        """
        creation = self._creations.get(key)
        if creation is None:
            made = self.ready(key)
            if made is not None:
                return made
            identity = parse_agent_id(key)
            begun = None if key in self.instances else self._begin_making(identity)
            if begun is not None and not inspect.isawaitable(begun) and not self._has_state(key, begun):
                self._add(key, begun)  # without suspending, so that handlers start in the order of their messages
                return begun
            creation = self._creations[key] = Creation(
                self._activate(key, identity, begun), partial(self._created, key)
            )
            return await creation.wait()
        came_s = asyncio.get_running_loop().time()
        made = await creation.wait()
        if self.state_manager is None or self._is_current(key, made, came_s, self.state_manager):
            return made
        while self._creations.get(key) is creation:  # noqa: ASYNC110 - the others resume first
            await asyncio.sleep(0)
        return await self.get(key)

    def _has_state(self, key: AgentKey, agent: Agent) -> bool:
        """Whether a new instance may have a state to load."""
        return key in self.arrived or self._keeps(agent, agent_type_of(key))

    def _created(self, key: AgentKey, creation: Creation) -> None:
        if self._creations.get(key) is creation:
            del self._creations[key]

    def _abandon(self, key: AgentKey) -> None:
        """Cancel the agent's creation, unless a message waits for it."""
        creation = self._creations.get(key)
        if creation is not None and not creation.waiting:
            del self._creations[key]
            creation.task.cancel()

    async def _activate(self, key: AgentKey, identity: AgentId, begun: Agent | Awaitable[Agent] | None) -> Agent:
        """The instance with its state. ``begun`` is what its factory has returned, if that was called already."""
        if key in self.usage.deleting:
            await self.usage.deleting[key].wait()
        state_manager = self.state_manager
        activation = self.activation(key)
        if state_manager is not None and activation is not None:
            await state_manager.check(activation)
            if not activation.ended:
                return activation.agent
        agent = self.instances.get(key) or await self._make(identity, begun)
        if state_manager is not None and state_manager.is_open and self._keeps(agent, identity.type):
            await state_manager.activate(key, agent, snapshot_interval_s(type(agent)) or 0.0, self.arrived.get(key))
            self.arrived.pop(key, None)
            self._unloaded.discard(key)
        elif key in self.arrived and not await self._load(agent, key):
            agent = await self._make(identity)
        self._add(key, agent)
        return agent

    async def _load(self, agent: Agent, key: AgentKey) -> bool:
        """Restore the state that the agent has moved here with. False if that fails: the state is lost."""
        loaded = True
        try:
            await agent.load_state(decode_state(self.arrived[key]))
        except BaseException as error:
            raise_if_interrupted(error)
            logger.exception("the state of %s is lost: load_state() failed, and the agent starts fresh", printable(key))
            loaded = False
        self.arrived.pop(key, None)  # not if the creation was cancelled: the state moves on, or is loaded later
        return loaded

    async def operate(self, operation: Operation, key: AgentKey, argument: Any = None) -> Any:
        """Do ``operation`` on the agent, which is created if need be (SPEC.md section 8.4)."""
        if operation is Operation.FORGET:
            await self._forget(key)
            return None
        try:
            agent = await self.get(key)
            self.usage.mark(key)
            if operation is Operation.METADATA:
                return agent.metadata
            if operation is Operation.SAVE_STATE:
                return await agent.save_state()
            if operation is Operation.LOAD_STATE:
                await self._restore(key, agent, argument)
        except asyncio.CancelledError as error:
            if is_cancelled(asyncio.current_task()):
                raise
            raise cancelled_itself(error) from error
        return None

    def is_activating(self, key: AgentKey) -> bool:
        """Whether the agent is being created."""
        return key in self._creations

    @property
    def awaited(self) -> Counter[str]:
        """How many messages wait for an agent that is being created, by its type."""
        counts: Counter[str] = Counter()
        for key, creation in self._creations.items():
            counts[agent_type_of(key)] += max(creation.waiting - 1, 0)  # the first one counts as running
        return counts

    def count_activating(self) -> tuple[int, int]:
        """How many agents are being created, and how many messages wait for them."""
        return len(self._creations), sum(creation.waiting for creation in self._creations.values())

    def _factory_of(self, identity: AgentId) -> Factory:
        factory = self._factories.get(identity.type)
        if factory is not None:
            return factory
        if identity.type in self._pinned_types:
            error: Exception = RuntimeError(
                "Agent factory was invoked for an agent instance that was not registered. This is likely due to the"
                " agent type being incorrectly subscribed to a topic. If this exception occurs when publishing a"
                " message to the DefaultTopicId, then it is likely that `skip_class_subscriptions` needs to be turned"
                " off when registering the agent."
            )
            self._log.construction_exception(identity, error)
            raise error
        raise LookupError(f"Agent with name {identity.type} not found.")

    async def _make(self, identity: AgentId, begun: Agent | Awaitable[Agent] | None = None) -> Agent:
        made = self._begin_making(identity) if begun is None else begun
        if not inspect.isawaitable(made):
            return made
        with self._constructing(identity):
            return self._checked(await made, identity)

    def _begin_making(self, identity: AgentId) -> Agent | Awaitable[Agent]:
        """Call the factory. The result of an asynchronous one has to be passed to ``_make``."""
        factory = self._factory_of(identity)
        with self._constructing(identity):
            made = self._call_factory(factory, identity)
            return made if inspect.isawaitable(made) else self._checked(made, identity)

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
        expected = self.factory_classes.get(identity.type)
        if expected is not None and not isinstance(agent, expected):
            raise ValueError(
                f"Factory registered using the wrong type: expected {expected.__name__}, got {type(agent).__name__}"
            )
        return agent

    def _call_factory(self, factory: Factory, identity: AgentId) -> Agent | Awaitable[Agent]:
        parameters = inspect.signature(factory).parameters.values()
        needed = sum(one.default is one.empty and one.kind not in _OF_ANY_NUMBER for one in parameters)
        if needed == 0:
            made = cast("Callable[[], Agent | Awaitable[Agent]]", factory)()
        elif needed == 2:
            warnings.warn(
                "Agent factories that take two arguments are deprecated. Use AgentInstantiationContext instead."
                " Two arg factories will be removed in a future version.",
                stacklevel=2,
            )
            two = cast("Callable[[AgentRuntime, AgentId], Agent | Awaitable[Agent]]", factory)
            made = two(self._runtime, identity)
        else:
            raise ValueError("Agent factory must take 0 or 2 arguments.")
        return made

    # -- the whole ---------------------------------------------------------------------------------------------

    async def save_state(self) -> dict[str, Any]:
        """The states of all instances, by ``type/key``."""
        unmade = {key: decode_state(state) for key, state in self.arrived.items()}
        return unmade | {key: dict(await agent.save_state()) for key, agent in list(self.instances.items())}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the saved states; agents are created if need be."""
        for key, agent_state in state.items():
            if self.knows_type(parse_agent_id(key).type):
                await self._restore(key, await self.get(key), agent_state)

    async def open_store(self, cluster: str) -> None:
        """Keep states from now on. Raises StoreError if the store can't be used."""
        if self.state_manager is not None:
            await self.state_manager.open(cluster)
            self._unloaded = {key for key, agent in self.instances.items() if self._keeps(agent, agent_type_of(key))}

    @property
    def store_identity(self) -> str:
        """Of the store that keeps states, as records name it."""
        return (
            self.state_manager.identity if self.state_manager is not None and self.state_manager.identity else IN_MEMORY
        )

    async def close_store(self) -> None:
        """Write what has not been written yet. The instances stay, and load their states again if need be."""
        for key in list(self._creations):  # they would go on after the runtime has stopped
            self._abandon(key)
        if self.state_manager is not None and self.state_manager.is_open:
            await self.state_manager.close()

    async def close(self) -> None:
        """Close all instances."""
        for agent in list(self.instances.values()):
            await agent.close()


async def close_agent(key: AgentKey, agent: Agent) -> None:
    """Call the agent's ``close``, and log what it raises."""
    try:
        await agent.close()
    except BaseException as error:
        raise_if_interrupted(error)
        logger.exception("%s raised in close()", printable(key))


class Creation:
    """Runs ``work``, and gives its outcome to the waiting messages in order. ``ended`` is called after the last."""

    def __init__(self, work: Coroutine[Any, Any, Agent], ended: Callable[[Creation], None]) -> None:
        self._waiting: dict[asyncio.Future[Agent], None] = {}
        self._ended = ended
        with until(None):
            self.task = create_task(catch_exit(work))
        self.task.add_done_callback(lambda _: work.close())  # never awaited if the task is cancelled early
        self.task.add_done_callback(self._done)

    @property
    def waiting(self) -> int:
        """How many messages wait for the agent."""
        return len(self._waiting)

    async def wait(self) -> Agent:
        """The agent, or what creating it has raised. Cancelling this doesn't cancel the creation."""
        waiter: asyncio.Future[Agent] = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = None
        try:
            return await waiter
        finally:
            self._waiting.pop(waiter, None)

    def _done(self, task: asyncio.Task[Agent | Exit]) -> None:
        try:
            self._release(task.exception() or task.result())
        except asyncio.CancelledError as error:
            self._release(cancelled_itself(error))

    def _release(self, outcome: Agent | Exit | BaseException) -> None:
        """Repeats until all have resumed, so that a later message can't overtake them."""
        waiting = [waiter for waiter in self._waiting if not waiter.done()]
        for waiter in waiting:
            if isinstance(outcome, Exit):  # only the first message gets the request to exit
                waiter.set_exception(outcome.error)
                outcome = RuntimeError(f"creating the agent failed: {outcome.error!r}")
            elif isinstance(outcome, BaseException):
                waiter.set_exception(outcome)
            else:
                waiter.set_result(outcome)
        if waiting:
            self.task.get_loop().call_soon(self._release, outcome)
        else:
            self._ended(self)
