"""A simulated process that persists its agents' states with the real runtime's code.

Activation, dispatch, commits, outcomes and state migration run here unchanged, as tasks on a loop in virtual time. An
agent's state is the list of the messages that it has handled.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast
from unittest import mock

from autogen_core import AgentRuntime, CancellationToken, MessageContext, RoutedAgent, TopicId, event, rpc

from tests.simulation.application import READ, Handler, Hearing
from tests.simulation.event_loop import EventLoop
from tests.simulation.network import Callback
from tests.simulation.process import Process
from tests.simulation.store import SharedStore, StoreConnection
from tests.unit.protocol.builders import reply
from zmqagents.errors import StateError
from zmqagents.protocol import effects as e
from zmqagents.protocol.link.events import PendingAck
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import LEAVING
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.eviction import Evictor
from zmqagents.runtime.activations.factories import Factories
from zmqagents.runtime.activations.migration import Handoff
from zmqagents.runtime.activations.placement import AppVersionMonitor, idempotent
from zmqagents.runtime.context import RunningHandler
from zmqagents.runtime.dispatch.deduplication import Deduplicator
from zmqagents.runtime.dispatch.delivery import Delivery
from zmqagents.runtime.dispatch.dispatcher import Dispatcher
from zmqagents.runtime.dispatch.inbox import Inbox, Receipts
from zmqagents.runtime.dispatch.interventions import Interventions
from zmqagents.runtime.dispatch.ordering import Causality
from zmqagents.runtime.identities import is_generated_id
from zmqagents.runtime.limits.limiter import Limiter
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.tasks import Tasks
from zmqagents.runtime.telemetry.counters import Counts
from zmqagents.runtime.telemetry.event_log import EventLog
from zmqagents.runtime.telemetry.tracing import Telemetry
from zmqagents.state.group_commit import GroupCommit

if TYPE_CHECKING:
    from zmqagents.driver import Driver

STORE_TIMEOUT_S = 2.0
MAX_STATE_BYTES = 1 << 20
logging.getLogger("zmqagents").addHandler(logging.NullHandler())  # each fault of the store is logged
_TOPIC = TopicId("topic", "a")
_handler: ContextVar[Handler] = ContextVar("_handler")


@dataclass
class Text:
    """A call, or its response."""

    text: str


@dataclass
class Repeatable(Text):
    """A call that the runtime repeats by itself when a process is lost."""


@dataclass
class News(Text):
    """An event."""


class Chronicler(RoutedAgent):
    """Its state is the messages that it has handled. Responses say how many there were before."""

    def __init__(self, process: PersistentProcess) -> None:
        super().__init__("")
        self._process = process
        self._handled: list[str] = []

    @rpc
    async def on_call(self, message: Text, ctx: MessageContext) -> Text:
        """Handle a call."""
        return await self._handle(message, ctx)

    async def _handle(self, message: Text, ctx: MessageContext) -> Text:
        await self._process.live_through(_handler.get())
        before = len(self._handled)
        if message.text != READ:
            self._handled.append(ctx.message_id)
        return Text(f"{self._process.name} {before}")

    @idempotent
    @rpc
    async def on_repeatable(self, message: Repeatable, ctx: MessageContext) -> Text:
        """Handle a call that may come twice."""
        return await self._handle(message, ctx)

    @event
    async def on_news(self, message: News, ctx: MessageContext) -> None:
        """Handle an event."""
        await self._process.listen(str(self.id), ctx.message_id)
        self._handled.append(ctx.message_id)

    async def save_state(self) -> Mapping[str, Any]:
        """See Agent."""
        return {"handled": self._handled}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """See Agent."""
        self._handled = list(state["handled"])


class PersistentProcess(Process):
    """A process with a store. Its agents of type ``any`` live everywhere, and persist nothing."""

    def __init__(self, store: SharedStore, *arguments: Any, idle_s: float | None = None, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self.loop = EventLoop(self)  # type: ignore[abstract]  # it has what is needed
        self._tasks: dict[Handler, asyncio.Task[None]] = {}
        self._bodies: dict[Handler, asyncio.Future[None]] = {}
        """What the handlers of calls that have begun wait for."""
        self._listeners: dict[tuple[AgentKey, str, PendingAck | None], asyncio.Task[None]] = {}
        connection = StoreConnection(store, self.loop, self.name, self.place, self.do)
        payloads = PayloadRegistry()
        payloads.add_handler_class(Chronicler)
        log, telemetry = EventLog(payloads), Telemetry(None)
        with self.loop.running():
            kept = GroupCommit(connection, "the store", timeout_s=STORE_TIMEOUT_S)
            self._agents = Catalog(Factories(mock.Mock(spec=AgentRuntime), log), kept, MAX_STATE_BYTES)
            for agent_type in self.node.record.types:
                self._agents.add_factory(agent_type, lambda: Chronicler(self), Chronicler, keyed=agent_type != "any")
            states, driver = self._agents.states, cast("Driver", _Driver(self))
            self._dispatcher = Dispatcher(
                self._agents,
                Causality(driver),
                Limiter(self.node, {}, is_late=lambda: False),
                app_versions=AppVersionMonitor(driver),
                missing_handlers=mock.Mock(types=set()),  # every process has the same handlers
                deduplicator=Deduplicator(states, payloads, ExceptionRegistry()),
                inbox=Inbox(
                    self._agents,
                    Receipts(states, 86_400),
                    may_retry=lambda: self.node.record.phase is not LEAVING,
                    must_migrate=lambda _: False,
                ),
                interventions=Interventions(None, telemetry, log, intervene_incoming=False),
                payloads=payloads,
                counts=Counts(),
                log=log,
                telemetry=telemetry,
            )
            self._background = Tasks(lambda: None)
            self._states = Handoff(self._agents, driver, self._background, AppVersionMonitor(driver), MAX_STATE_BYTES)
            # It is open: a start that fails is no matter here.
            states.store_identity = kept._identity = store.data.identity
            states.is_open = kept._is_open = True
            states._wait_until_free = mock.AsyncMock()
            Evictor(self._agents, driver, self._background, self._states.drop_if_idle, idle_s).start()

    async def _dispatch(self, key: AgentKey, delivery: Delivery) -> Any:
        """The response. Chains are the simulated application's business, so this handler is never counted."""
        outcome = await self._dispatcher.dispatch(_Uncounted(self.node.agents.chains, key, None), delivery)
        if outcome.error is not None:
            raise outcome.error
        return outcome.response

    @property
    def instances(self) -> Collection[AgentKey]:
        """See Application."""
        return self._agents.instances.keys()

    def _input(self, callback: Callback) -> None:
        with self.loop.running():
            super()._input(callback)

    def apply(self, effect: e.Effect) -> None:
        """See Shell."""
        with self.loop.running():
            super().apply(effect)
            if isinstance(effect, e.Evicted):
                self._states.drop(effect.agent)

    # -- calls -------------------------------------------------------------------------------------------------

    def new_message_id(self) -> str:
        """Of three calls, the second is to an idempotent handler, and the third has an id of the application's."""
        kind = len(self.asked) % 3
        return super().new_message_id() if kind == 2 else f"{self.name:0>8}-000{kind}-8000-0000-{len(self.asked):012}"

    def work(self, handler: Handler) -> None:
        """See Application."""
        self._tasks[handler] = self.loop.create_task(self._call(handler))

    async def _call(self, handler: Handler) -> None:
        _handler.set(handler)
        is_repeatable = is_generated_id(handler.message_id) and handler.message_id[12] == "1"
        message = Repeatable(handler.text) if is_repeatable else Text(handler.text)
        context = MessageContext(None, None, True, CancellationToken(), handler.message_id)
        answer: f.Reply | f.Error
        try:
            text = await self._dispatch(handler.key, Delivery(context, message, redelivered=handler.losses > 0))
            answer = reply(handler.call_id, text.text)
        except StateError as error:
            answer = f.Error(handler.call_id, f.ErrorCode.RAISED, "StateError", str(error), b"")
        self._tasks.pop(handler, None)
        self._finish(handler, answer)

    async def live_through(self, handler: Handler) -> None:
        """Do what the call asks for."""
        body = self._bodies[handler] = self.loop.create_future()
        try:
            super().work(handler)
            await body
        finally:
            del self._bodies[handler]

    def worked(self, handler: Handler, answer: f.Reply | f.Error) -> None:
        """See Application."""
        body = self._bodies.get(handler)
        if body is not None and not body.done():
            body.set_result(None)

    def _finish(self, handler: Handler, answer: f.Reply | f.Error) -> None:
        task = self._tasks.pop(handler, None)
        if task is not None:
            task.cancel()
        super()._finish(handler, answer)

    # -- events ------------------------------------------------------------------------------------------------

    def _hear(self, peer: NodeId, pending_ack: PendingAck | None, event: f.Event) -> None:
        self.heard.append((peer, event.message_id))
        for key in event.recipients:
            hearing = key, event.message_id, pending_ack
            self.listening.add(hearing)
            self._listeners[hearing] = self.loop.create_task(self._handle_event(peer, hearing, event))

    async def _handle_event(
        self, peer: NodeId, hearing: tuple[AgentKey, str, PendingAck | None], event: f.Event
    ) -> None:
        key, message_id, _ = hearing
        context = MessageContext(None, _TOPIC, False, CancellationToken(), message_id)
        try:
            stamp: Any = SimpleNamespace(node=message_id.encode(), number=0)
            await self._dispatch(
                key, Delivery(context, News(""), stamp=stamp, redelivered=bool(event.hops or event.losses))
            )
        except StateError:
            self.dead.append((key, message_id))
        del self._listeners[hearing]
        self._heard(peer, hearing)

    def cut_off(self) -> None:
        """See Application."""
        for task in self._listeners.values():
            task.cancel()
        self._listeners.clear()
        super().cut_off()

    async def listen(self, key: AgentKey, message_id: str) -> None:
        """Handle an event for as long as that takes."""
        self.hearings.append(Hearing(self.network.now_s, key, message_id))
        heard = self.loop.create_future()
        self._after_handling(message_id, lambda: None if heard.done() else heard.set_result(None))
        await heard

    # -- moving ------------------------------------------------------------------------------------------------

    def pack(self, key: AgentKey) -> None:
        """See Application."""
        self._states.pack(key)

    def _operate(self, peer: NodeId, frame: f.Agent) -> None:
        self._states.adopt(frame.agent, bytes(frame.payload))
        self.node.respond(peer, f.Reply(frame.call_id, "", "application/json", b""))

    def leave(self) -> None:
        """See Process."""
        super().leave()
        self._background.spawn(self._close_store())

    async def _close_store(self) -> None:
        self._agents.abandon_activations()
        await self._agents.states.close()

    def close(self) -> None:
        """See Application."""
        self.loop.close()


class _Uncounted(RunningHandler, eq=False):
    def begin(self, *_: Any) -> None:
        """Statistics would start the watchdog's thread."""


class _Driver:
    """What ``States`` needs of a driver."""

    closed = False

    def __init__(self, process: PersistentProcess) -> None:
        self._process = process
        self.node = process.node

    @property
    def now_s(self) -> float:
        return self._process.now_s

    def changed(self) -> None:
        """Nothing waits for that here."""

    def schedule_flush(self) -> None:
        """Each turn of the loop ends with one."""

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float | None) -> None:
        """See Driver."""
        del timeout_s
        while not condition():  # noqa: ASYNC110 - the simulation has no event for it
            await asyncio.sleep(0.05)


def agent_is_persisted(key: AgentKey) -> bool:
    """Whether the store has the agent's state."""
    return agent_type_of(key) != "any"


def may_be_repeated(message_id: str, end: str) -> bool:
    """Whether the application repeats a call that ended so, or the runtime does because the handler is idempotent."""
    if is_generated_id(message_id):
        return end == "peer_lost" and message_id[12] == "1"
    return end in {"raised", "peer_lost", "deadline"}
