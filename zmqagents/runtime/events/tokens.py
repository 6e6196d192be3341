"""Tokens: what makes an event the same event when a retried handler publishes it again (SPEC.md section 8.5).

The message id can't serve, since applications choose it, and may give one to many events.
"""

from __future__ import annotations

import hashlib
import secrets
from collections import Counter
from contextlib import suppress
from functools import cache
from typing import Any

from autogen_core import MessageContext

from zmqagents.errors import SerializationError
from zmqagents.protocol.wire.frames import Event, Stamp
from zmqagents.runtime.activations.placement import idempotent_messages
from zmqagents.runtime.context import RunningHandler
from zmqagents.runtime.dispatch.inbox import EventIdentity
from zmqagents.runtime.identities import is_generated_id
from zmqagents.runtime.registry import Registry

DURABLE = "!"
"""Ends the token of an event that was published with ``durable=True``."""

_idempotent_messages = cache(idempotent_messages)


def new_token() -> str:
    """A token that no other event has."""
    return secrets.token_hex(16)


def named_token(event: Event) -> str:
    """For an event that its message id identifies."""
    return _digest(event.message_id, _content(event))


def derived_token(handler: RunningHandler, event: Event, registry: Registry) -> str:
    """The same at each attempt of the handler, for the first such event, for the second, and so on."""
    if handler.published is None:
        handler.published = _seed(handler, registry), Counter()
    (seed, counts), content = handler.published, _content(event)
    counts[content] += 1
    return _digest(seed, handler.key, content, counts[content])


def revived(token: str) -> str:
    """For a dead letter that is retried: it has the same receipt, but is no copy of the delivery that has failed."""
    return f"{base_of(token)}#{secrets.token_hex(4)}"


def base_of(token: str) -> str:
    """Without what ``revived`` has added."""
    return token.partition("#")[0]


def message_id_of(token: str) -> str:
    """A UUID as ``MessageIds`` makes them."""
    return f"{token[:8]}-{token[8:12]}-8{token[13:16]}-8{token[17:20]}-{token[20:32]}"


def identity_of(token: str | None, stamp: Stamp | None, context: MessageContext, *, is_first: bool) -> EventIdentity:
    """The best identity that an event has. ``is_first`` says that it was neither forwarded nor sent again."""
    if token is not None:
        return EventIdentity(base_of(token), is_token=True, is_first=False)
    if stamp is not None:
        return EventIdentity(f"{stamp.node.hex()}:{stamp.number}", is_token=False, is_first=is_first)
    name = _digest(context.message_id, str(context.topic_id), str(context.sender))
    return EventIdentity(name, is_token=False, is_first=is_first, is_unique=False)


def _seed(handler: RunningHandler, registry: Registry) -> str:
    """Identifies the message being handled. Random for a call that nobody repeats, whose id may have been passed on."""
    context, message = handler.context, handler.message
    if context is None:
        return new_token()
    if handler.token is not None or handler.stamp is not None:
        return identity_of(handler.token, handler.stamp, context, is_first=False).name
    cls: Any = registry.catalog.class_of(handler.key) or object
    if not (context.is_rpc and is_generated_id(context.message_id)) or type(message) in _idempotent_messages(cls):
        with suppress(SerializationError):
            type_name, payload = registry.payloads.fingerprint(message)
            return _digest(context.message_id, str(context.topic_id), type_name, payload=payload)
    return new_token()


def _content(event: Event) -> str:
    return _digest(event.topic_type, event.topic_source, event.sender, event.type_name, payload=bytes(event.payload))


def _digest(*fields: str | int | None, payload: bytes = b"") -> str:
    digest = hashlib.blake2b(ascii(fields).encode(), digest_size=16)
    digest.update(payload)
    return digest.hexdigest()
