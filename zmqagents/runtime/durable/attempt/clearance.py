"""Decides which intervention handlers have yet to see a job or a reminder.

A job has the mark of its submitter. A reminder has none, since no handler sees it when it is set. A host's decision is
stored with the start of the attempt, so a retry or a replay gets the same message, and asks nobody again.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from msgspec.structs import replace

from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.context import seen_in
from zmqagents.runtime.dispatch.interventions import name_in
from zmqagents.runtime.durable.core.message import (
    Body,
    Clearance,
    DurableMessage,
    Kind,
    Payload,
    decode_body,
    encode_body,
)
from zmqagents.runtime.durable.store.approvals import is_answering_turn
from zmqagents.runtime.durable.store.reports import reporter_type
from zmqagents.runtime.durable.store.storage import Codec

_DEADLINE_MESSAGE = "ConversationQuery"  # of the reminder that ends a conversation's wait for an answer


def payload_of(message: DurableMessage, body: Body) -> Payload:
    """Return what the agent is to receive: the message as any host's intervention handlers have left it."""
    clearance = _clearance_of(message, body)
    if clearance is None or clearance.changed is None:
        return body.message
    return clearance.changed


def was_seen_by(message: DurableMessage, identity: str) -> bool:
    """Return whether the handlers of this class have seen the message, or are not meant to."""
    body = decode_body(message.body or b"")
    if _is_internal(message, body):
        return True
    seen_by = seen_in(body.trace)
    clearance = _clearance_of(message, body)
    if clearance is not None:
        seen_by += clearance.seen_by
    # A restart changes the identity of a class that can't be imported, but must not change the message of a replay.
    if message.kind is Kind.JOB and message.starts:
        return name_in(identity) in map(name_in, seen_by)
    return identity in seen_by


def cleared(message: DurableMessage, result: Any, identities: Collection[str], codec: Codec) -> DurableMessage:
    """Return the message with the ``result`` of the handlers of these classes. Raises what ``Codec.encode`` does."""
    body = decode_body(message.body or b"")
    earlier = _clearance_of(message, body) or Clearance(message.message_id, (), None)
    original = codec.decode(payload_of(message, body))
    is_changed = codec.form_of(result) != codec.form_of(original)  # a handler may change it in place
    seen_by = tuple(sorted({*earlier.seen_by, *identities}))
    clearance = Clearance(message.message_id, seen_by, codec.encode(result) if is_changed else earlier.changed)
    return replace(message, body=encode_body(replace(body, clearance=clearance)))


def _clearance_of(message: DurableMessage, body: Body) -> Clearance | None:
    """Return the stored clearance, unless it is that of a reminder's earlier occurrence."""
    if body.clearance is None or body.clearance.message_id != message.message_id:
        return None
    return body.clearance


def _is_internal(message: DurableMessage, body: Body) -> bool:
    """Return whether the runtime has made the message for its own use, so that no application's handler expects it."""
    if message.kind is Kind.JOB:
        return is_answering_turn(message, body)
    return message.type_name == _DEADLINE_MESSAGE or agent_type_of(message.agent).endswith(reporter_type(""))
