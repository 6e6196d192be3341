"""Calls that come again: the agent's handler runs once, and every copy gets its outcome.

That needs a state store, and a call that can be repeated: one to which the application has given a message id of its
own, or one to an ``@idempotent`` handler, which the runtime sends again when a process is lost. The outcome is kept in
the same commit as the state that the handler has left. So it makes no difference to the caller when a process is killed
between that and its answer.

Agents may pass their message id on, so one id can stand for several calls. The message is therefore part of the
identity.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any

import msgspec
from autogen_core import Agent

from zmqagents.errors import SerializationError, StateError, StoreError
from zmqagents.protocol.wire.frames import Error, ErrorCode
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.activations.placement import idempotent_messages
from zmqagents.runtime.activations.state_manager import Activation, StateManager
from zmqagents.runtime.identities import is_generated_id
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.tasks import STOPPED
from zmqagents.state.store import Store


class _Answer(msgspec.Struct, array_like=True, tag=1):
    type_name: str
    content_type: str
    payload: bytes


class _Failure(msgspec.Struct, array_like=True, tag=2):
    exception: str
    text: str
    payload: bytes


_decode = msgspec.msgpack.Decoder(_Answer | _Failure).decode
_idempotent_messages = cache(idempotent_messages)


class Deduplicator:
    """Handles calls that may be repeated."""

    def __init__(
        self, state_manager: StateManager, store: Store, payloads: PayloadRegistry, exceptions: ExceptionRegistry
    ) -> None:
        self._state_manager = state_manager
        self._store = store
        self._payloads = payloads
        self._exceptions = exceptions
        self._running: dict[tuple[AgentKey, str], asyncio.Event] = {}
        """Calls of which a copy is being handled."""

    async def handle(
        self,
        activation: Activation,
        message: Any,
        message_id: str,
        is_first: bool,  # noqa: FBT001 - the order is that of Handling.call, and names cost time
        starting: Callable[[], None] | None,
        run: Callable[[], Awaitable[Any]],
    ) -> Any:
        """The answer of ``run``, or that of an earlier copy of the call, once the agent's state is durable.

        ``is_first`` says that no copy can have run elsewhere. ``starting`` is called just before ``run``, and can
        prevent it by raising. Raises what the call ended with, or StateError.
        """
        identity = self._identity(activation.agent, message, message_id)
        if identity is None:
            return await self._run(activation, None, starting, run)
        name = activation.key, identity
        is_first = is_first and is_generated_id(message_id) and name not in self._running
        while name in self._running:
            await self._running[name].wait()
        ended = self._running[name] = asyncio.Event()
        try:
            if self._state_manager.is_committing(
                activation, identity
            ):  # the caller of the copy before did not wait for that
                await self._state_manager.commit(activation)
            known = None if is_first else await self._lookup(activation.key, identity)
            return self._read(known) if known is not None else await self._run(activation, identity, starting, run)
        finally:
            del self._running[name]
            ended.set()

    def _identity(self, agent: Agent, message: Any, message_id: str) -> str | None:
        """What all copies of the call have in common; None if nobody repeats it."""
        if is_generated_id(message_id) and type(message) not in _idempotent_messages(type(agent)):
            return None
        try:
            type_name, payload = self._payloads.fingerprint(message)
        except SerializationError:  # it has not left this process, and can't be told from others
            return None
        digest = hashlib.blake2b(payload, key=type_name.encode()[:64], digest_size=8).hexdigest()
        return f"{message_id} {digest}"

    async def _lookup(self, key: AgentKey, identity: str) -> bytes | None:
        try:
            [known] = await self._store.outcomes([(key, identity)])
        except StoreError as error:
            raise StateError(f"{key} can't be loaded, and its handler did not run: {error}", executed=False) from error
        return known

    async def _run(
        self,
        activation: Activation,
        identity: str | None,
        starting: Callable[[], None] | None,
        run: Callable[[], Awaitable[Any]],
    ) -> Any:
        if starting is not None:
            starting()
        try:
            answer = await run()
        except STOPPED:  # nobody waits any more
            self._state_manager.touch(activation)
            raise
        except BaseException as error:
            await self._state_manager.commit(activation, identity, b"" if identity is None else self._failure(error))
            raise
        await self._state_manager.commit(activation, identity, b"" if identity is None else self._answer(answer))
        return answer

    def _answer(self, answer: Any) -> bytes:
        try:
            type_name, content_type, payload = self._payloads.encode(answer, {})
        except SerializationError as error:
            return self._failure(error)
        return msgspec.msgpack.encode(_Answer(type_name, content_type, bytes(payload)))

    def _failure(self, error: BaseException) -> bytes:
        frame = self._exceptions.encode(0, ErrorCode.RAISED, error)
        return msgspec.msgpack.encode(_Failure(frame.exception, frame.text, frame.payload))

    def _read(self, known: bytes) -> Any:
        outcome = _decode(known)
        if isinstance(outcome, _Answer):
            return self._payloads.decode(outcome.type_name, outcome.content_type, outcome.payload)
        frame = Error(0, ErrorCode.RAISED, outcome.exception, outcome.text, outcome.payload)
        raise self._exceptions.decode(frame, "the process that handled the call first")
