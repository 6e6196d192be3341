"""One attempt at a durable message, in the process that has its agent: take a turn, count, run, commit."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime, timezone
from enum import Enum, auto
from typing import Any, TypeAlias, TypeVar

import msgspec
from autogen_core import CancellationToken, MessageContext
from msgspec.structs import replace

from zmqagents.errors import RemoteCallError, SerializationError, StateError, StoreError
from zmqagents.protocol.causality.ancestry import DETACHED
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.protocol.wire.records import Phase
from zmqagents.runtime.activations.state_manager import Activation
from zmqagents.runtime.context import RunningHandler
from zmqagents.runtime.dispatch.quarantine import Quarantine
from zmqagents.runtime.durable.codec import Codec
from zmqagents.runtime.durable.homes import UNREACHABLE, Channel
from zmqagents.runtime.durable.message import Body, DurableMessage, Kind, decode_body, encode
from zmqagents.runtime.durable.parts import PartBuffers
from zmqagents.runtime.durable.storage import Storage, Swap, now_ms, replacement
from zmqagents.runtime.events.dead_letters import DeadLetters
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.limits.turns import RedirectedError, job_marker
from zmqagents.runtime.registry import Registry
from zmqagents.runtime.serialization.exceptions import ancestry_of
from zmqagents.runtime.tasks import Tasks

logger = logging.getLogger("zmqagents")

T = TypeVar("T")

STORE_RETRY_S = 0.5

Relay: TypeAlias = Callable[[DurableMessage, Any], Awaitable[Any]]
"""Delivers a message, which it also gets decoded, in another way than by running its agent's handler here."""

current_attempt: ContextVar[Attempt | None] = ContextVar("zmqagents_attempt", default=None)
_jitter = random.SystemRandom().random


class Interruption(Enum):
    """Why an attempt is ended from outside."""

    CANCEL = auto()
    STOP = auto()


@dataclass(frozen=True, slots=True)
class Host:
    """What the attempts of one process share."""

    registry: Registry
    channel: Channel
    codec: Codec
    parts: PartBuffers
    quarantine: Quarantine
    dead_letters: DeadLetters
    runtime_tasks: Tasks


class Attempt:
    """It can be interrupted while it waits or runs its handler, but not while it writes to the store."""

    def __init__(self, host: Host, storage: Storage, message: DurableMessage, relay: Relay | None) -> None:
        self._host = host
        self._storage = storage
        self._message = message
        self._relay = relay
        self._handler = RunningHandler(host.channel.node.agents.chains, message.agent, None, cause=DETACHED)
        self._token = CancellationToken()
        self._activation: Activation | None = None
        self._interruption: Interruption | None = None
        self.interruptible = False
        self._loading = False
        self.key = message.key
        self.has_started = False
        self.leave_quarantine: Callable[[], None] = lambda: None

    @property
    def version(self) -> int:
        """Of the record, as this attempt last saw it."""
        return self._message.version

    def interrupt(self, reason: Interruption) -> None:
        """Cancel the handler's task and token, or prevent it from running."""
        if self._interruption is reason:  # the handler may be cleaning up
            return
        self._interruption = self._interruption or reason
        if self.interruptible and self._handler.task is not None:
            self._handler.task.cancel()
            self._token.cancel()

    async def run(self, message: DurableMessage) -> DurableMessage | None:
        """Attempt ``message``, which has its body, and return what the store holds then. Raises StoreError."""
        self._message = message
        self._handler.task = self._host.runtime_tasks.current()
        current_attempt.set(self)
        own = self._host.channel.node.node_id
        if self._host.registry.limits:
            self._host.parts.expect(self.key)
        try:
            return await self._run(message.crashed(now_ms(), own) if message.state == "running" else message)
        finally:
            self.leave_quarantine()
            self._handler.end()
            self._host.parts.close(self.key)
            current_attempt.set(None)

    async def _run(self, queued: DurableMessage) -> DurableMessage | None:
        if queued.dead:
            return await self._write(queued)
        try:
            body = decode_body(queued.body or b"")
            decoded = self._host.codec.decode(body.message)
        except (msgspec.DecodeError, SerializationError) as error:
            return await self._write(queued.dead_lettered(f"its payload can't be read: {error}", now_ms()))
        sender = None if body.sender is None else agent_id(body.sender)
        context = MessageContext(sender, None, True, self._token, message_id_of(queued))
        try:
            decoded = await self._interruptibly(self._admit, queued, body, decoded, context)
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - a deadlock, or whatever an intervention handler raises
            if self._interruption is not None or isinstance(error, RedirectedError) or self._is_due_to_stop(error):
                return self._message
            return await self._write(self._failed(queued, body, error))
        applied, latest = await self._count_start(queued)
        if not applied or latest is None:
            return latest
        self._message, self.has_started = latest, True
        return await self._commit(await self._outcome(decoded, body, context))

    async def _count_start(self, queued: DurableMessage) -> Swap:
        """An attempt that has its agent's turn waits out an outage of the store, so that the next can't overtake it."""
        while True:
            try:
                return await self._storage.swap(self._message, queued.started(self._host.channel.node.node_id))
            except StoreError:
                if not self._is_exclusive:
                    raise
                await asyncio.sleep(STORE_RETRY_S)
                if self._interruption is not None:
                    raise

    async def _interruptibly(self, step: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        if self._interruption is not None:
            raise asyncio.CancelledError
        self.interruptible = True
        try:
            return await step(*arguments)
        finally:
            self.interruptible = False

    async def _admit(self, queued: DurableMessage, body: Body, decoded: Any, context: MessageContext) -> Any:
        """Wait until the handler may start. Returns the message as intervention handlers have left it."""
        if self._relay is None:
            incoming = self._host.registry.incoming
            if incoming is not None and body.submitter != self._host.channel.node.node_id:
                decoded = await incoming.call(queued.agent, decoded, context)
            self._handler.lineage = (job_marker(queued.agent, queued.id),)
            resumed = queued.starts > 0 and not queued.failures and queued.kind is Kind.JOB
            await self._host.channel.client.turns.take(self._handler, decoded, context, refusable=False, first=resumed)
        if queued.crashes:
            self.leave_quarantine = await self._host.quarantine.enter(queued.crashes)
        return decoded

    async def _outcome(self, decoded: Any, body: Body, context: MessageContext) -> DurableMessage | None:
        """Run the handler, and return what the message becomes."""
        message = self._message
        try:
            result = await self._interruptibly(self._handle, decoded, body, context)
            if message.kind is Kind.JOB:
                body = replace(body, result=self._host.codec.encode(result), exception=None)
                message = replace(message, body=encode(body))
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - whatever a handler raises ends its attempt
            self._handler.error = error
            self._roll_back()
            if self._interruption is Interruption.CANCEL:
                return message.cancelled(now_ms())
            if self._is_due_to_stop(error):
                return message.released()
            if isinstance(error, StateError) and self._loading:
                return message.commit_lost(str(error), now_ms())
            return self._failed(message, body, error)
        return message.succeeded(now_ms())

    async def _handle(self, decoded: Any, body: Body, context: MessageContext) -> Any:
        message, registry = self._message, self._host.registry
        if self._relay is not None:
            return await self._relay(message, decoded)
        key, catalog = message.agent, registry.catalog
        self._handler.begin(registry.counts, agent_type_of(key), decoded, context)
        if message.kind is Kind.REMINDER:
            # A handler may replace its own reminder, so the commit can't depend on the record. Its id deduplicates it.
            return await registry.dispatcher.call(key, decoded, context, body.trace)
        self._handler.token = f"{message.created_us} {message.id}"
        self._handler.parts = self._host.parts.open(self.key, message.starts)
        self._loading = True
        if catalog.state_manager is not None and self._is_exclusive:
            await catalog.state_manager.settle(key)
        agent = catalog.ready(key) or await catalog.get(key)
        activation = catalog.activation(key)
        may_be_unsaved = activation is not None and (activation.every_s or key in catalog.pinned)
        if may_be_unsaved and self._is_exclusive:
            await catalog.flush_state(key)  # what a rollback returns to
        self._activation, self._loading = activation, False
        result = await registry.dispatcher.attempt(agent, key, decoded, context, body.trace)
        if self._interruption is not None:  # the handler has suppressed the cancellation, so its work may be partial
            raise asyncio.CancelledError
        return result

    @property
    def _is_exclusive(self) -> bool:
        return self._handler.turn is not None and self._handler.turn.exclusive

    def _is_due_to_stop(self, error: BaseException) -> bool:
        if self._interruption is Interruption.STOP or self._host.runtime_tasks.cut_off:
            return True
        return isinstance(error, UNREACHABLE) and self._host.channel.node.record.phase is not Phase.ACTIVE

    def _roll_back(self) -> None:
        """Drop what the handler has changed, unless other handlers' changes may be mixed with it."""
        state_manager = self._host.registry.catalog.state_manager
        if self._is_exclusive and state_manager is not None and self._activation is not None:
            state_manager.discard(self._activation, "a job has failed, and its changes were rolled back")
            self._activation = None

    def _failed(self, message: DurableMessage, body: Body, error: BaseException) -> DurableMessage:
        name, text, _ = exception = self._host.codec.encode_error(error)
        summary = text if isinstance(error, RemoteCallError) else f"{name}: {text}"  # that text names the class
        after = message.raised(ancestry_of(error), summary, now_ms(), _jitter())
        if after.is_pending and after.failures:
            wait_s = max(after.due_ms - now_ms(), 0) / 1_000
            logger.warning("%s failed, and is retried in %.1f s: %r", message.label, wait_s, after.error)
            return after
        when = f"in attempt {message.attempts}" if self.has_started else "before its handler started"
        logger.error("%s failed %s, and is not retried", message.label, when, exc_info=error)
        return after if after.is_pending else replace(after, body=encode(replace(body, exception=exception)))

    async def _commit(self, after: DurableMessage | None) -> DurableMessage | None:
        """Write the outcome, in one transaction with the agent's state if that is persisted."""
        state_manager = self._host.registry.catalog.state_manager
        if state_manager is None or self._activation is None:
            return await self._write(after)
        if self._activation.in_turn:  # an interleaved handler: that turn commits its changes, and may be waiting for it
            return await self._write(after)
        write, after = replacement(self._message, after)
        # In a shared agent, another handler may have spoiled the state, so the first failure proves nothing.
        is_responsible = not self._activation.ended and (self._is_exclusive or self._message.lost_commits > 0)
        try:
            await state_manager.commit(self._activation, writes=[write])
        except StateError as error:  # if the commit was applied after all, this write is refused
            if is_responsible and self._activation.unstorable:
                return await self._write(self._message.dead_lettered(str(error), now_ms()))
            return await self._write(self._message.commit_lost(str(error), now_ms()))
        self._report(after)
        return after

    async def _write(self, after: DurableMessage | None) -> DurableMessage | None:
        """Waits out an outage of the store, which is cheaper than running the handler again."""
        while True:
            try:
                applied, latest = await self._storage.swap(self._message, after)
            except StoreError:
                await asyncio.sleep(STORE_RETRY_S)
                continue
            if applied:
                self._report(after)
            return latest

    def _report(self, after: DurableMessage | None) -> None:
        if after is not None and after.dead:
            payload: tuple[str, bytes | None] = "", None
            with suppress(msgspec.DecodeError):
                payload = decode_body(after.body or b"").message[1:]
            self._host.dead_letters.add_stored(
                after.agent, after.kind.value, after.id, after.type_name, after.error, payload
            )


def message_id_of(message: DurableMessage) -> str:
    """What the handler sees as ``ctx.message_id``. That of a reminder is as in release 0.1.0, which may send a copy."""
    if message.kind is not Kind.REMINDER:
        return message.id
    planned = datetime.fromtimestamp(message.planned_ms / 1_000, timezone.utc).isoformat(timespec="milliseconds")
    return f"reminder {message.id} {planned}" + (f" try {message.failures + 1}" if message.failures else "")
