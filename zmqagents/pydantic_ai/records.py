"""The stored forms of a model's response and of a tool's outcome."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_ai import ApprovalRequired, CallDeferred, ModelRetry
from pydantic_ai.exceptions import SkipToolExecution, ToolFailed, ToolFailedError, ToolRetryError
from pydantic_ai.messages import ModelMessage, ModelMessagesTypeAdapter, ModelRequest, ToolReturn
from pydantic_core import PydanticCustomError

from zmqagents.conversations.replay.values import Packed, unpack
from zmqagents.pydantic_ai.upgrades import upgraded_outcome

SIGNALS = (
    ModelRetry,
    ToolFailed,
    ToolRetryError,
    ToolFailedError,
    ApprovalRequired,
    CallDeferred,
    SkipToolExecution,
    ValidationError,
)
"""What a tool raises to steer the run. The run continues after them, so they are recorded like results."""

# Pydantic AI defers building this schema. It must not stall the event loop in the first model call.
ModelMessagesTypeAdapter.dump_json([])

_RETURNS: TypeAdapter[list[ToolReturn[Any]]] = TypeAdapter(
    list[ToolReturn], config=ConfigDict(defer_build=True, ser_json_bytes="base64", val_json_bytes="base64")
)


@dataclass
class ToolOutcome:
    """How a tool or an output function has ended."""

    result: Any = None
    raised: Exception | None = None
    effects: dict[str, Any] = field(default_factory=dict)
    is_replayed: bool = False
    obstacle: str | None = None
    """The reason why the call can't be replayed."""
    is_refused: bool = False
    """Whether it has refused the model's arguments, and has no retry left."""


def dump_message(message: ModelMessage) -> str:
    """Return a message as JSON text."""
    return ModelMessagesTypeAdapter.dump_json([message]).decode()


def load_message(record: str) -> Any:
    """Parse a message from the text of ``dump_message``."""
    return ModelMessagesTypeAdapter.validate_json(record)[0]


def dump_outcome(outcome: ToolOutcome) -> dict[str, Any]:
    """Return an outcome as JSON data. Raises an exception if Pydantic AI can't serialize the result either."""
    record = _dump_result(outcome.result) if outcome.raised is None else _dump_signal(outcome.raised)
    return {**record, "effects": outcome.effects}


def load_outcome(record: dict[str, Any]) -> ToolOutcome:
    """Rebuild an outcome from the record of ``dump_outcome``."""
    raised = _load_signal(record) if "raised" in record else None
    result = None if "raised" in record else _load_result(record)
    return ToolOutcome(result, raised, upgraded_outcome(record)["effects"], is_replayed=True)


def outcome_without_effects(result: Any) -> ToolOutcome:
    """Return a replayed outcome whose only effect is to count as one tool call."""
    return ToolOutcome(result, effects={"usage": Packed({"tool_calls": 1}).data}, is_replayed=True)


def _dump_result(result: Any) -> dict[str, Any]:
    """Dump a result as the model sees it. Hooks and validators also get its classes, if those can be rebuilt."""
    is_bare = not isinstance(result, ToolReturn)
    returned = _RETURNS.dump_json([ToolReturn(result) if is_bare else result], by_alias=True).decode()
    record = {"returned": returned, "bare": is_bare}
    if not isinstance(result, str) and not (packed := Packed(result)).opaque:
        record["value"] = packed.data
    return record


def _load_result(record: dict[str, Any]) -> Any:
    if "value" in record:
        with suppress(LookupError, ValueError):  # a deploy has changed the class
            return unpack(record["value"])
    (returned,) = _RETURNS.validate_json(record["returned"])
    return returned.return_value if record["bare"] else returned


def _dump_signal(error: Exception) -> dict[str, Any]:
    name = next(signal.__name__ for signal in SIGNALS if isinstance(error, signal))
    if isinstance(error, ToolRetryError | ToolFailedError):
        part = error.tool_retry if isinstance(error, ToolRetryError) else error.tool_failed
        return {"raised": name, "part": dump_message(ModelRequest([part]))}
    if isinstance(error, SkipToolExecution):
        return {"raised": name, **_dump_result(error.result)}
    if isinstance(error, ValidationError):
        return {"raised": name, "title": error.title, "errors": error.json(include_url=False, include_context=False)}
    members = {key: value for key, value in vars(error).items() if key in ("message", "metadata", "kind")}
    return {"raised": name, "arguments": members}


def _load_signal(record: dict[str, Any]) -> Exception:
    signal: Any = next(signal for signal in SIGNALS if signal.__name__ == record["raised"])
    error: Exception
    if "part" in record:
        error = signal(load_message(record["part"]).parts[0])
    elif signal is SkipToolExecution:
        error = signal(_load_result(record))
    elif signal is ValidationError:
        lines: list[Any] = [
            {"type": PydanticCustomError(line["type"], line["msg"]), "loc": tuple(line["loc"]), "input": line["input"]}
            for line in json.loads(record["errors"])
        ]
        error = signal.from_exception_data(record["title"], lines)
    else:
        error = signal(**record["arguments"])
    return error
