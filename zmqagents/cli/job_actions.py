"""What ``zmqagents jobs`` and ``zmqagents dead-letters`` do."""

from __future__ import annotations

import base64
import heapq
import json
import textwrap
from collections.abc import Callable
from datetime import datetime, timezone
from typing import Any

import msgspec
import typer

from zmqagents._text import counted, printable
from zmqagents.admin import durable
from zmqagents.admin.raw import parse_agent
from zmqagents.cli.messages import read_id
from zmqagents.cli.output import print_json, print_note, print_table
from zmqagents.cli.session import CommandError
from zmqagents.cli.store import StoreTarget
from zmqagents.runtime.durable.message import DEAD_QUEUE, DurableMessage, Kind, Payload, decode_body, key_of
from zmqagents.runtime.durable.storage import MessageStore, now_ms
from zmqagents.runtime.serialization.tagged.document import simplified


class Actions:
    """The commands on either the jobs or the dead letters of a store. They raise CommandError."""

    def __init__(self, url: str | None, cluster: str | None, *, dead_letters: bool, as_json: bool) -> None:
        self._target = StoreTarget(url, cluster)
        self._dead_letters = dead_letters
        self._noun = "dead letter" if dead_letters else "job"
        self._as_json = as_json

    async def list(self, prefix: str, state: str | None, limit: int) -> None:
        """Print the newest ``limit`` messages, without payloads."""
        newest: list[tuple[int, int, DurableMessage]] = []
        total = 0
        async with self._target.opened() as (store, name):
            records = MessageStore(store)
            dead = (one async for page in records.in_queue(DEAD_QUEUE) for one in page)
            async for one in dead if self._dead_letters else durable.messages_of(store, prefix):
                if self._covers(one) and one.agent.startswith(prefix) and state in (None, one.state):
                    total += 1
                    heapq.heappush(newest, (one.created_us, total, one))
                    if 0 < limit < total:
                        heapq.heappop(newest)
        found = [one for _, _, one in sorted(newest)]
        if self._as_json:
            field = "dead_letters" if self._dead_letters else "jobs"
            print_json({"store": name, "total": total, field: [_summary(one) for one in found]})
            return
        if found:
            headings = "SUBMITTED", "AGENT", "ID", "MESSAGE", "KIND" if self._dead_letters else "STATE", "ATTEMPTS"
            print_table((*headings, "LAST ERROR"), [self._row(one) for one in found])
        print_note(f"{counted(total, self._noun)} in {name}" + ("; --limit 0 shows all" if total > len(found) else ""))

    def _row(self, one: DurableMessage) -> tuple[str, ...]:
        submitted = _time(one.created_us // 1_000).astimezone().strftime("%Y-%m-%d %H:%M:%S")
        status = one.kind.value if self._dead_letters else one.state
        error = textwrap.shorten(one.error or "-", 60, placeholder=" ...")
        return submitted, one.agent, one.id, one.type_name, status, str(one.attempts), error

    async def show(self, agent: str, message_id: str) -> None:
        """Print one message with its payloads."""
        async with self._target.opened() as (store, name):
            message = await self._find(MessageStore(store), name, agent, message_id)
        document = _summary(message) | _contents(message.body or b"")
        if self._as_json:
            print_json(document)
            return
        for field, value in document.items():
            if value is not None:
                text = value if isinstance(value, str) else json.dumps(value, indent=2, ensure_ascii=False)
                typer.echo(f"{field:<14}" + printable(text.rstrip(), lines=True).replace("\n", "\n" + " " * 14))

    async def cancel(self, agent: str, message_id: str) -> None:
        """Cancel a job."""
        await self._change(agent, message_id, "cancelled", ("queued", "running"), lambda one: one.cancelled(now_ms()))

    async def retry(self, agent: str, message_id: str) -> None:
        """Queue a message again."""
        await self._change(agent, message_id, "retried", ("failed", "cancelled"), lambda one: one.requeued(now_ms()))

    async def delete(self, agent: str, message_id: str) -> None:
        """Delete a dead letter."""
        await self._change(agent, message_id, "deleted", ("failed",), lambda _: None)

    async def _change(
        self,
        agent: str,
        message_id: str,
        done: str,
        states: tuple[str, ...],
        transition: Callable[[DurableMessage], DurableMessage | None],
    ) -> None:
        async with self._target.opened() as (store, name):
            records = MessageStore(store)
            while True:
                message = await self._find(records, name, agent, message_id)
                if message.state not in states:
                    raise CommandError(f"{message.label} can't be {done}: its state is {message.state}")
                if await records.swap_with_notice(message, transition(message)):
                    break
        if self._as_json:
            print_json({done: {"agent": message.agent, "id": message.id}})
        else:
            typer.echo(f"{done} {message.label}")

    async def _find(self, records: MessageStore, store_name: str, agent: str, message_id: str) -> DurableMessage:
        key = str(read_id(parse_agent, agent, "AGENT"))
        for kind in Kind:
            message = await records.get(key_of(key, kind, message_id))
            if message is not None and self._covers(message):
                return message
        raise CommandError(f"{store_name} has no {self._noun} {message_id!r} of {key}")

    def _covers(self, message: DurableMessage) -> bool:
        return message.dead if self._dead_letters else message.kind is Kind.JOB


def _time(time_ms: int) -> datetime:
    return datetime.fromtimestamp(time_ms / 1_000, timezone.utc)


def _summary(message: DurableMessage) -> dict[str, Any]:
    due = _time(message.due_ms).isoformat(timespec="milliseconds")
    return {
        "agent": message.agent,
        "id": message.id,
        "kind": message.kind.value,
        "message_type": message.type_name,
        "state": message.state,
        "attempts": message.attempts,
        "crashes": message.crashes,
        "last_error": message.error,
        "submitted": _time(message.created_us // 1_000).isoformat(timespec="milliseconds"),
        "due": due if message.is_pending else None,
        "expires": None if message.is_pending else due,
    }


def _contents(encoded: bytes) -> dict[str, Any]:
    try:
        body = decode_body(encoded)
    except msgspec.DecodeError:
        return {"damaged": {"base64": base64.b64encode(encoded).decode()}}
    detail = json.loads(body.exception[2] or b"{}") if body.exception else {}
    result = None if body.result is None else _readable(body.result)
    return {
        "sender": body.sender,
        "message": _readable(body.message),
        "result": result,
        "traceback": detail.get("traceback"),
    }


def _readable(payload: Payload) -> Any:
    content_type, data = simplified(*payload[1:])
    opaque = {"content_type": content_type, "base64": base64.b64encode(data).decode()}
    try:
        return json.loads(data) if content_type.endswith("json") else opaque
    except (ValueError, RecursionError):
        return opaque
