"""The names under which the outcome of a call that can be repeated is stored.

An *identity* consists of the message id and a hash of one of the message's forms, here or at its sender (see
``serialization/sameness.py``). Most calls have only one. The message is part of it because handlers may pass their own
id on, so that one id stands for several calls.

An id that the application has chosen for the call stands for only one message of each class. So such a call also
stores a ``UsedId``. It turns another message with that id into a conflict, and leads an equal message in another
encoding to the outcome. It holds hashes only, since a message may be large or secret.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from typing import Any

import msgspec

from zmqagents.errors import JobConflictError, SerializationError
from zmqagents.protocol.wire.frames import MessagePayload
from zmqagents.runtime.activations.placement import idempotent_messages
from zmqagents.runtime.dispatch.delivery import Delivery
from zmqagents.runtime.identities import is_generated_id
from zmqagents.runtime.serialization import sameness
from zmqagents.runtime.serialization.registry import PayloadRegistry

MAX_RETAINED_BYTES = 16 << 10  # of a queued or running call's payload, beside its message


class UsedId(msgspec.Struct, array_like=True, tag=3):
    """The message for which an id was used."""

    digests: list[str]
    """The hashes in the identities of its outcome."""
    values_digest: str
    """A hash that equal messages share, whatever their encodings; empty if only a payload can tell its values."""


class CallIdentity:
    """Identifies one call or one attempt of a reminder, and recognizes its duplicates."""

    __slots__ = ("_message", "_payloads", "aliases", "id_key", "identities", "message_id", "used_id")

    def __init__(self, call: Delivery, payloads: PayloadRegistry) -> None:
        self._message = call.message
        self._payloads = payloads
        self.message_id = call.deduplication_id or call.context.message_id
        digests = _digests_of(call, payloads)
        self.used_id: UsedId | None = None
        """What to store under ``id_key``; None if the id may stand for other messages too."""
        self.id_key = ""
        if call.has_own_id and not is_generated_id(self.message_id):
            type_name = payloads.name_of_message(call.message)
            form = sameness.form_of_values(call.message, payloads)
            values_digest = _digest(type_name, form) if form else ""
            # A message that can't be serialized has not left this process. It is known only by its values, and if
            # those can't be compared either, no repeat counts as equal.
            if not digests and values_digest:
                digests = [values_digest]
            self.used_id = UsedId(digests, values_digest)
            self.id_key = f"{self.message_id} #{_digest(type_name, type_name.encode())}"
        self.identities = _identities(self.message_id, digests)
        self.aliases: list[str] = []
        """The identities of a retried reminder's first attempt, with which it shares its success."""
        if self.message_id != call.context.message_id:
            self.aliases = _identities(call.context.message_id, digests)

    @property
    def keys(self) -> list[str]:
        """The identities, followed by ``id_key`` if the call has one."""
        return [*self.identities, self.id_key] if self.id_key else self.identities

    def identities_of(self, earlier: UsedId) -> list[str]:
        """Return the identities of an earlier call with this id. Raises JobConflictError if its message differs."""
        if not self._equals(earlier):
            name = type(self._message).__name__
            varying = " and ".join(sameness.varying_defaults(self._message))
            hint = f" Each new {name} gets another {varying}, so pass the same value in a retry." if varying else ""
            raise JobConflictError(
                f"message_id {self.message_id!r:.200} was already used for a different {name}, which may have"
                f" taken effect. Retry with an equal message, or give a new call its own message_id.{hint}"
            )
        return _identities(self.message_id, earlier.digests)

    def _equals(self, earlier: UsedId) -> bool:
        own = self.used_id
        if own is None:
            return False
        if own.values_digest and own.values_digest == earlier.values_digest:
            return True
        if not set(own.digests).isdisjoint(earlier.digests):
            return True
        with suppress(SerializationError):  # its class may have gained fields since the first call
            payload = self._payloads.form_of(self._message)
            forms = sameness.earlier_forms(self._message, payload, self._payloads)
            return any(_digest(payload[0], form) in earlier.digests for form in forms)
        return False


def may_be_repeated(call: Delivery, agent_class: Any) -> bool:
    """Return whether the application or the runtime may retry the call with its id."""
    is_named = not is_generated_id(call.deduplication_id or call.context.message_id)
    return is_named or type(call.message) in idempotent_messages(agent_class)


def note_payload(
    call: Delivery, payload: tuple[str, str, MessagePayload], payloads: PayloadRegistry, agent_class: Any
) -> None:
    """Keep what identifies a decoded call's payload, which the dispatcher then releases."""
    type_name, content_type, data = payload
    if len(data) <= MAX_RETAINED_BYTES:  # most needn't be hashed, since they equal this process's encoding
        call.received = type_name, content_type, bytes(data)
    elif not call.defers_commit and may_be_repeated(call, agent_class or object):
        forms = sameness.senders_forms(call.message, (type_name, content_type, bytes(data)), payloads)
        call.received = [_digest(type_name, form) for form in forms]


def _digests_of(call: Delivery, payloads: PayloadRegistry) -> list[str]:
    """Return the hashes that a duplicate of the call may have, each once; none if it can't be serialized."""
    received = call.received
    try:
        type_name, forms = sameness.forms_of(call.message, payloads, received if type(received) is tuple else None)
    except SerializationError:
        return []
    digests = [_digest(type_name, form) for form in forms]
    if type(received) is list:
        digests += received
    return digests if len(digests) == 1 else list(dict.fromkeys(digests))


def _digest(type_name: str, form: bytes) -> str:
    return hashlib.blake2b(form, key=type_name.encode()[:64], digest_size=8).hexdigest()


def _identities(message_id: str, digests: list[str]) -> list[str]:
    return [f"{message_id} {digest}" for digest in digests]
