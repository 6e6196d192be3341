"""Messages as JSON under a type name, for tools that don't have the cluster's Python classes.

An ``UnknownPayload`` carries a type name, a content type and bytes. It can be sent like any message; its response may
be one, too.
"""

from __future__ import annotations

import base64
import json
from dataclasses import is_dataclass
from decimal import Decimal
from typing import Any

from autogen_core import AgentId, Image, TopicId, UnknownPayload
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from zmqagents._text import check_text
from zmqagents.runtime.api.serialization import NULL_NAME, VALUE_NAMES, content_types, parse_exactly

JSON = content_types.JSON
DEFAULT = "default"  # AutoGen's default for an agent's key and a topic's source


def parse_agent(text: str) -> AgentId:
    """Parse ``type/key``, or ``type`` with AutoGen's default key. Raises ValueError if AutoGen refuses the id."""
    return AgentId.from_str(text if "/" in text else f"{text}/{DEFAULT}")


def parse_topic(text: str) -> TopicId:
    """Parse ``type/source``, or ``type`` with AutoGen's default source. Raises ValueError if AutoGen refuses the id."""
    topic_type, _, source = text.partition("/")
    return TopicId(topic_type, source or DEFAULT)


def json_message(type_name: str, text: str) -> UnknownPayload:
    """Return the message with this JSON text. Raises ValueError if it is invalid, SerializationError if the name is."""
    json.loads(text, parse_constant=_refuse_constant)
    return UnknownPayload(check_text("the message type", type_name), content_types.JSON, text.encode())


def json_payload(text: str, type_name: str | None = None) -> tuple[str, str, bytes]:
    """Return the payload of a signal or an answer.

    Without ``type_name`` it is plain JSON. Raises the errors of ``json_message``.
    """
    content = json_message(type_name or NULL_NAME, text).payload
    name = type_name or VALUE_NAMES[type(json.loads(content))]
    return name, JSON, content if name in VALUE_NAMES.values() else content_types.marked(JSON, content)


def describe_response(response: Any) -> dict[str, Any]:
    """Describe a response in JSON.

    The result has ``type`` and ``content_type`` if known, and ``reply``, or ``base64`` if the response isn't JSON.
    """
    if not isinstance(response, UnknownPayload):  # a plain value, such as a text or a number
        if isinstance(response, bytes):
            return {"type": "bytes", "content_type": content_types.OCTETS, "base64": _base64(response)}
        return {
            "type": VALUE_NAMES.get(type(response), type(response).__name__),
            "content_type": content_types.JSON,
            "reply": _plain(response),
        }
    shown: dict[str, Any] = {"type": response.type_name, "content_type": response.data_content_type}
    try:
        if response.data_content_type == content_types.TAGGED_JSON:
            document = json.loads(response.payload)
            return {**shown, "reply": document["value"], "classes": document.get("types")}
        if response.data_content_type == content_types.JSON:
            return {**shown, "reply": parse_exactly(response.payload)}
    except (ValueError, RecursionError, TypeError, KeyError, AttributeError) as error:
        shown["unreadable"] = f"{type(error).__name__}: {error}"
    return {**shown, "base64": _base64(response.payload)}


def _plain(value: Any) -> Any:
    """Convert a value to JSON's types, with ``repr`` for what JSON can't represent."""
    return json.loads(json.dumps(value, default=_as_json, skipkeys=True), parse_constant=lambda name: repr(float(name)))


def _as_json(value: Any) -> Any:
    """Convert a value that ``json`` can't encode.

    AutoGen's own classes arrive decoded, because they need no registration.
    """
    if isinstance(value, bytes):
        return _base64(value)
    if isinstance(value, Decimal):
        return str(value)
    if isinstance(value, Image):
        return {"data": value.to_base64()}
    if isinstance(value, BaseModel) or is_dataclass(value):
        return to_jsonable_python(value, bytes_mode="base64", fallback=_as_json)
    return repr(value)


def _base64(content: bytes) -> str:
    return base64.b64encode(content).decode("ascii")


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")
