"""The messages of the served agent types, which change as hosts come and go."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any, NoReturn

from jsonschema_rs import Draft202012Validator, ValidationError

from zmqagents._tasks import create_task
from zmqagents.conversations.turn import CONVERSATION_KEYWORD
from zmqagents.http.bodies import invalid_field
from zmqagents.http.problems import ProblemError
from zmqagents.runtime.api.client import MessageSchemas, Schema, TypeSchemas, ZmqAgentRuntime, internals_of

STALE_AFTER_S = 1.0  # how long a busy new host delays requests; then the earlier schemas serve
DESCRIBE_TIMEOUT_S = 15.0


class ServedMessage:
    """A message whose unknown fields are errors. A host would skip them, and with them a misspelled option."""

    def __init__(self, schemas: MessageSchemas) -> None:
        definitions = {name: _closed(schema) for name, schema in schemas.message.get("$defs", {}).items()}
        message = _closed(schemas.message) | ({"$defs": definitions} if definitions else {})
        self.schemas = replace(schemas, message=message)

    @cached_property
    def _validator(self) -> Draft202012Validator:
        try:
            return Draft202012Validator(self.schemas.message, mask="the value", retriever=_refuse_retrieval)
        except ValidationError:  # a hand-written schema; the host validates in any case
            return Draft202012Validator({})

    def validate(self, message: Any) -> None:
        """Check a message against its schema. Raises ProblemError, which names the invalid field."""
        try:
            self._validator.validate(message)
        except ValidationError as error:
            cause = _most_specific(error)
            named = [*getattr(cause.kind, "unexpected", ())[:1], *filter(None, [getattr(cause.kind, "property", "")])]
            path = "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in (*cause.instance_path, *named))
            raise invalid_field(path.removeprefix("."), cause.message) from None


def _refuse_retrieval(uri: str) -> NoReturn:
    """Refuse an external reference. By default, the validator would read the file or URL that a ``$ref`` names."""
    raise LookupError(f"{uri} is outside the schema")


def _closed(schema: Schema) -> Schema:
    return (
        {**schema, "additionalProperties": schema.get("additionalProperties", False)}
        if "properties" in schema
        else schema
    )


def _most_specific(error: Any) -> Any:
    """Return the error of the alternative that matched furthest, if this is a union such as an optional object."""
    causes = [_most_specific(cause) for alternative in getattr(error.kind, "context", ()) for cause in alternative]
    return max(causes, key=lambda cause: (len(cause.instance_path), not hasattr(cause.kind, "types")), default=error)


def _is_hosted(messages: dict[str, ServedMessage]) -> bool:
    return any(served.schemas.message.get(CONVERSATION_KEYWORD) for served in messages.values())


def hosted_agent_problem() -> ProblemError:
    """Return the refusal of a hosted agent under /agents, where its jobs would show what conversations hide."""
    return ProblemError("forbidden", "this is a hosted agent: serve it with --conversation or conversations= instead")


class MessageCatalog:
    """Retains a type's last schemas while it has no host, so that a server with a store still accepts jobs."""

    def __init__(self, runtime: ZmqAgentRuntime) -> None:
        self._runtime = runtime
        self._known: dict[str, tuple[TypeSchemas, dict[str, ServedMessage]]] = {}
        self._described_by: dict[str, frozenset[bytes]] = {}
        """Each known type's hosts when it was described. A host's classes never change."""
        self._refreshing: dict[str, tuple[asyncio.Task[Exception | None], float]] = {}

    async def messages_of(self, agent_type: str) -> dict[str, ServedMessage]:
        """Return an agent type's messages by type name.

        Raises ProblemError for a hosted agent, and what ``message_schemas`` does unless the type was described before.
        """
        messages = await self._described(agent_type)
        if _is_hosted(messages):
            raise hosted_agent_problem()
        return messages

    async def check_not_hosted(self, agent_type: str) -> None:
        """Raise ProblemError if the type is known to be that of a hosted agent. Its jobs need no running host."""
        messages: dict[str, ServedMessage] = {}
        if agent_type in self._known:
            messages = self._known[agent_type][1]
        elif self._hosts_of(agent_type):
            with suppress(Exception):  # a host that can't describe its messages can still run jobs
                messages = await self._described(agent_type)
        if _is_hosted(messages):
            raise hosted_agent_problem()

    async def _described(self, agent_type: str) -> dict[str, ServedMessage]:
        hosts = self._hosts_of(agent_type)
        if hosts and hosts == self._described_by.get(agent_type):  # no host has come or gone since
            return self._known[agent_type][1]
        now_s = asyncio.get_running_loop().time()
        if agent_type not in self._refreshing:
            self._refreshing[agent_type] = create_task(self._refresh(agent_type)), now_s + STALE_AFTER_S
        task, stale_at_s = self._refreshing[agent_type]
        # If the hosts are slow or down, the old schemas serve. Only a type without any waits to the end.
        await asyncio.wait([task], timeout=max(stale_at_s - now_s, 0) if agent_type in self._known else None)
        if agent_type not in self._known:
            raise task.result() or ProblemError("unavailable", "the agent is unavailable")
        return self._known[agent_type][1]

    def _hosts_of(self, agent_type: str) -> frozenset[bytes]:
        return internals_of(self._runtime).hosts_of(agent_type)

    async def _refresh(self, agent_type: str) -> Exception | None:
        try:
            hosts = self._hosts_of(agent_type)
            schemas = await asyncio.wait_for(self._runtime.message_schemas(agent_type), DESCRIBE_TIMEOUT_S)
            if agent_type not in self._known or self._known[agent_type][0] != schemas:
                self._known[agent_type] = schemas, {name: ServedMessage(message) for name, message in schemas.items()}
            has_same_hosts = hosts == self._hosts_of(agent_type)  # else it is unknown which of them have described it
            self._described_by[agent_type] = hosts if has_same_hosts else frozenset()
        except TimeoutError:
            return None
        except Exception as error:  # noqa: BLE001 - raised by the requests that need the schemas
            return error
        finally:
            del self._refreshing[agent_type]
        return None
