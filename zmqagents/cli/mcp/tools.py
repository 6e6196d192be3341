"""A message type as an MCP tool: its name, its input schema, and the call that given arguments stand for."""

from __future__ import annotations

import copy
import hashlib
import re
from collections.abc import Container
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from typing import Any

from jsonschema import Draft202012Validator, ValidationError

from zmqagents.conversations.turn import CONVERSATION_KEYWORD
from zmqagents.runtime.api.users import is_user_key

KEY = "agent_key"
MAX_NAME_CHARS = 64  # what all clients accept
_KEY_SCHEMA = {"type": "string", "description": "Selects the agent instance; each key has its own state."}
_CONVERSATION_SCHEMA = {  # without a default, since a proxy may cache the list of tools for all its clients
    "type": "string",
    "description": (
        "Leave it out to continue this client's own conversation. Pass a name only if the user gives you one: all"
        " clients that pass the same name share that conversation."
    ),
}


def tool_name(agent_type: str, type_name: str, taken: Container[str]) -> str:
    """Return ``type-Message`` in the characters that clients accept, with a digest appended if that name is taken."""
    name = re.sub(r"[^A-Za-z0-9_-]", "_", f"{agent_type}-{type_name}")[:MAX_NAME_CHARS]
    while name in taken:
        digest = hashlib.sha256(f"{name}/{agent_type}/{type_name}".encode()).hexdigest()[:8]
        name = f"{name[: MAX_NAME_CHARS - len(digest) - 1]}-{digest}"
    return name


@dataclass(frozen=True)
class Tool:
    """One message that the agents of one type accept."""

    name: str
    agent: str
    """The ``type/key`` of the agent that is called unless the caller gives a key, or this is a conversation."""
    type_name: str
    description: str
    schema: dict[str, Any]
    is_object: bool
    """Whether the arguments are the message's fields, and not the message itself, under the name ``message``."""
    has_key: bool
    """Whether the agent's key is an argument, as the message has no field of that name."""
    is_conversation: bool
    """Whether this is a hosted agent, whose key names a conversation."""

    @classmethod
    def of(cls, name: str, agent: str, type_name: str, description: str, schema: dict[str, Any]) -> Tool:
        """Return the tool for a message with this schema."""
        key = agent.partition("/")[2]
        schema = dict(schema)
        is_conversation = schema.pop(CONVERSATION_KEYWORD, False) is True
        key_schema = _CONVERSATION_SCHEMA if is_conversation else {**_KEY_SCHEMA, "default": key}
        is_object = "properties" in schema
        arguments = dict(schema)
        if not is_object:
            message = {name: value for name, value in schema.items() if name != "$defs"}
            arguments = {"properties": {"message": message}, "required": ["message"], "$defs": schema.get("$defs", {})}
        own = arguments["properties"]
        return cls(
            name=name,
            agent=agent,
            type_name=type_name,
            description="\n".join(filter(None, (description, schema.get("description")))),
            schema={**arguments, "type": "object", "properties": {KEY: key_schema, **own}},
            is_object=is_object,
            has_key=KEY not in own,
            is_conversation=is_conversation,
        )

    def call(self, arguments: dict[str, Any], own_conversation: str) -> tuple[str, Any]:
        """Return the agent and the message for a client's arguments.

        Raises:
            ValueError: They violate the schema.
            PermissionError: They name a user's key. A model chooses them, so the process's cluster key is no login.
        """
        agent_type, _, key = self.agent.partition("/")
        given: Any = copy.deepcopy(arguments)
        if self.has_key and type(given.get(KEY)) is int:
            given[KEY] = str(given[KEY])
        for violation in self._violations(given):
            if violation.instance is None:  # models write null for an argument that they mean to omit
                *parents, field = violation.absolute_path
                if isinstance(field, str):
                    reduce(getitem, parents, given).pop(field, None)
        if violations := self._violations(given):
            problems = "; ".join(f"{error.json_path}: {error.message:.200}" for error in violations[:5])
            raise ValueError(f"invalid arguments: {problems}")
        if self.is_conversation:  # models also write "" for an argument that they mean to omit
            key = given.pop(KEY, "") or own_conversation
        elif self.has_key:
            key = given.pop(KEY, key)
        if is_user_key(key):
            raise PermissionError(
                f"{KEY} starts as a user's keys do, with 32 hexadecimal digits and a dot, and MCP has no login: leave"
                " it out, or choose another"
            )
        return f"{agent_type}/{key}", given if self.is_object else given.get("message")

    def _violations(self, arguments: dict[str, Any]) -> list[ValidationError]:
        try:
            return list(Draft202012Validator(self.schema).iter_errors(arguments))
        except re.error:  # a pattern in pydantic's dialect, which the host checks
            return []
