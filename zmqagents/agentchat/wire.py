"""The messages between a ``RemoteAgent`` and its host.

An AgentChat message travels as the key of its class and its JSON. What plain JSON would lose is in a duplicate first
member, as in a stored state (see ``serialization/state.py``).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, TypeAlias

from autogen_agentchat.messages import BaseChatMessage, BaseMessage, ModelClientStreamingChunkEvent, TextMessage
from pydantic import BaseModel

from zmqagents.agentchat.images import undecoded
from zmqagents.agentchat.parts import text_of
from zmqagents.conversations.turn import digest_of
from zmqagents.errors import SerializationError
from zmqagents.runtime.api.serialization import (
    JsonSerializer,
    TaggedJsonSerializer,
    class_key,
    join_state,
    json_text,
    loaded_subclass,
    sorted_data,
    split_state,
)

Written: TypeAlias = tuple[str, str]

_PLAIN = frozenset({TextMessage, ModelClientStreamingChunkEvent})  # the frequent ones, which plain JSON holds in full
_GENERATED = ("id", "created_at")


@dataclass
class ChatTurn:
    """Asks for the next response in a conversation."""

    messages: list[Written]
    """The messages since the last turn."""
    goes_on: bool
    """Whether there was a turn before."""


@dataclass
class ChatTask:
    """A turn with an id. Two sends of it are equal, although AgentChat gives each message its own id and time."""

    id: str
    digest: str
    is_job: bool
    messages: list[Written] = field(compare=False)
    has_random_id: bool = field(default=False, compare=False)
    """Whether the id is random. Nobody then resends the turn after its job expires, so its response isn't cached."""

    @property
    def text(self) -> str:
        """The text of its messages."""
        return "\n\n".join(text_of(read(message)) for message in self.messages)

    @classmethod
    def of(cls, turn_id: str, messages: Sequence[BaseChatMessage], *, is_job: bool) -> ChatTask:
        """Create a task from chat messages. Raises SerializationError."""
        written = list(map(write, messages))
        contents = [split_state(text.encode())[0] | dict.fromkeys(_GENERATED) for _, text in written]
        return cls(turn_id, digest_of(sorted_data(contents, list(messages))), is_job, written)


@dataclass
class ChatTurnPart:
    """What an agent streams before it responds."""

    message: Written


@dataclass
class ChatTurnAnswer:
    """The response of an agent."""

    chat_message: Written
    inner_messages: list[Written] | None


@dataclass
class ChatControl:
    """A request to ``reset``, ``pause`` or ``resume`` the agent."""

    action: str


RESPONSE_SERIALIZERS: list[JsonSerializer[Any]] = [JsonSerializer(ChatTurnPart), JsonSerializer(ChatTurnAnswer)]
"""The serializers for a process that reads a job without having sent anything."""


def write(message: BaseModel) -> Written:
    """Serialize a message as its class's key and its JSON. Raises SerializationError, which names the field."""
    cls: Any = type(message)
    plain, tagged = _serializers(cls)
    if cls in _PLAIN:
        with suppress(SerializationError):  # a lone surrogate
            return class_key(cls), plain.serialize(message).decode()
    document = json_text.decode(tagged.serialize(message))
    return class_key(cls), join_state(document["value"], document | {"value": None}).decode()


def read(written: Sequence[str], base: type[BaseModel] = BaseMessage) -> Any:
    """Deserialize the result of ``write``. Raises SerializationError."""
    key, text = written
    plain, tagged = _serializers(_class_of(key, base))
    value, document = split_state(text.encode()) if '"$types"' in text else (None, None)
    with undecoded():
        if document is None:
            return plain.deserialize(text.encode())
        return tagged.deserialize(json_text.encode(document | {"value": value}))


@lru_cache(maxsize=256)
def _serializers(cls: Any) -> tuple[JsonSerializer[Any], TaggedJsonSerializer[Any]]:
    return JsonSerializer(cls), TaggedJsonSerializer(cls)


def _class_of(key: str, base: type[BaseModel]) -> Any:
    """Return the message class with this key.

    ``StructuredMessage[X]`` exists only in processes that have evaluated it, so it is built from its parts.
    """
    origin_key, bracket, argument_key = key.removesuffix("]").partition("[")
    if bracket:
        origin: Any = loaded_subclass(base, origin_key)
        argument = loaded_subclass(BaseModel, argument_key)
        if origin is not None and argument is not None:
            return origin[argument]
    cls = loaded_subclass(base, key)
    if cls is None:
        raise SerializationError(f"the message class {key!r} is unknown in this process: import the module that has it")
    return cls
