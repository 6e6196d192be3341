"""Saves and restores workflows between runs, without pickle.

An ordinary agent has all of its history in the session. A workflow also has some in its executors, with the requests
that it waits for. The framework takes checkpoints only during a run, hence the private names, and it pickles them.
Here an object becomes its class's name and its data. Restoring imports nothing, and creates only the framework's own
types, dataclasses, Pydantic models and enums.
"""
# ruff: noqa: SLF001

from __future__ import annotations

import copy
import dataclasses
import enum
from collections.abc import Mapping
from typing import Any

from agent_framework import AgentResponse, WorkflowAgent, WorkflowCheckpoint, WorkflowEvent, WorkflowRunState
from pydantic import BaseModel

from zmqagents._logging import Log
from zmqagents.agent_framework.wire import to_dict
from zmqagents.conversations.objects import copied
from zmqagents.runtime.api.serialization import class_key, encode_state, is_class, loaded_by_key

logger = Log()

_UNSAVED = "the state of workflow %r %s: %s"
_CLASS, _ITEMS = "$class", "$items"
_PLAIN = (str, int, float, bool, type(None))
_PER_CHECKPOINT = {"checkpoint_id", "timestamp"}  # they would make an unchanged workflow look changed


@dataclasses.dataclass(frozen=True)
class VolatileCheckpoint:
    """The checkpoint of a workflow that holds objects which can't be persisted. It still allows a rollback."""

    checkpoint: WorkflowCheckpoint
    status: WorkflowRunState


def is_waiting(agent: object) -> bool:
    """Return whether the agent is a workflow with an open request."""
    return isinstance(agent, WorkflowAgent) and agent.workflow.status == WorkflowRunState.IDLE_WITH_PENDING_REQUESTS


def is_running(agent: WorkflowAgent) -> bool:
    """Return whether the framework would refuse another run."""
    return agent.workflow._is_run_active()


async def save(agent: WorkflowAgent) -> dict[str, Any] | VolatileCheckpoint | None:
    """Return the workflow's checkpoint, or None if it doesn't support checkpoints."""
    try:
        checkpoint = await agent.workflow._runner.build_checkpoint()
        try:
            fields = {name: value for name, value in checkpoint.to_dict().items() if name not in _PER_CHECKPOINT}
            return {"checkpoint": dump(fields), "status": agent.workflow.status.value}
        except (TypeError, ValueError, RecursionError) as error:
            logger.warn_once(
                "workflow-state-unstored", agent.name, _UNSAVED, agent.name, "is lost when its host stops", error
            )
            return VolatileCheckpoint(copy.deepcopy(checkpoint), agent.workflow.status)
    except Exception as error:  # noqa: BLE001 - executors may raise anything
        logger.warn_once(
            "workflow-checkpoint-failed", agent.name, _UNSAVED, agent.name, "can't be saved or rolled back", error
        )
        return None


async def restore(agent: WorkflowAgent, saved: Mapping[str, Any] | VolatileCheckpoint) -> None:
    """Restore a checkpoint. Raises if the workflow's graph or classes have changed, or what its executors raise."""
    if isinstance(saved, VolatileCheckpoint):
        checkpoint, status = copy.deepcopy(saved.checkpoint), saved.status
    else:
        checkpoint, status = WorkflowCheckpoint.from_dict(load(saved["checkpoint"])), WorkflowRunState(saved["status"])
    await agent.workflow._runner.restore_checkpoint(checkpoint)
    agent.workflow._status = status


def _is_frameworks(cls: type[Any]) -> bool:
    return cls.__module__.startswith("agent_framework") and hasattr(cls, "from_dict") and hasattr(cls, "to_dict")


def dump(value: Any) -> Any:
    """Convert a workflow's value to standard values. Raises TypeError or ValueError if it can't be persisted."""
    cls = type(value)
    if cls in _PLAIN:
        return value
    if cls is dict:
        items = {key: dump(item) for key, item in value.items()}
        if not all(type(key) is str for key in items):
            encode_state({"keys": list(items)})
        return {_ITEMS: items} if _CLASS in items or _ITEMS in items else items
    if cls in (list, tuple):
        return cls(map(dump, value))
    if isinstance(value, enum.Enum | BaseModel) or dataclasses.is_dataclass(cls) or _is_frameworks(cls):
        if loaded_by_key(class_key(cls)) is not cls:
            raise TypeError(f"{cls.__qualname__} can't be found by name; define it at the top level of a module")
        return {_CLASS: class_key(cls), "data": _data_of(value), **_format_of(value)}
    encode_state({cls.__name__: value})
    return copied(value)


def _format_of(value: Any) -> dict[str, Any]:
    """Return the format by which a response's ``value`` is parsed from its text, which ``to_dict`` omits."""
    expected = value._response_format if isinstance(value, AgentResponse) else None
    return {"format": class_key(expected) if is_class(expected) else dump(expected)} if expected else {}


def _data_of(value: Any) -> Any:
    if isinstance(value, enum.Enum):
        return dump(value.value)
    if isinstance(value, BaseModel):
        return dump(dict(value))
    if dataclasses.is_dataclass(value):
        skipped = _PER_CHECKPOINT if isinstance(value, WorkflowCheckpoint) else ()  # that of an inner workflow
        names = (field.name for field in dataclasses.fields(value) if field.name not in skipped)
        return {name: dump(getattr(value, name)) for name in names}
    return dump(value.to_dict() if isinstance(value, WorkflowEvent) else to_dict(value))


def load(data: Any) -> Any:
    """Rebuild a value from the result of ``dump``."""
    if type(data) in (list, tuple):
        return type(data)(map(load, data))
    if type(data) is not dict:
        return copied(data)
    if _CLASS in data:
        instance = _instance(data[_CLASS], load(data["data"]))
        if expected := load(data.get("format")):
            instance._response_format = loaded_by_key(expected) if isinstance(expected, str) else expected
        return instance
    return {key: load(item) for key, item in data.get(_ITEMS, data).items()}


def _instance(key: str, data: Any) -> Any:
    cls: Any = loaded_by_key(key)
    if not is_class(cls):
        raise LookupError(f"the class {key!r} is not loaded")
    if issubclass(cls, enum.Enum):
        return cls(data)
    if issubclass(cls, BaseModel):
        return cls.model_construct(**data)
    if dataclasses.is_dataclass(cls):
        return _dataclass(cls, data)
    if not _is_frameworks(cls):
        raise TypeError(f"a checkpoint can't restore values of type {key!r}")
    return cls.from_dict(data)


def _dataclass(cls: Any, data: Mapping[str, Any]) -> Any:
    """Build a dataclass without its ``__init__``, which may take other arguments. A new field gets its default."""
    instance = object.__new__(cls)
    for field in dataclasses.fields(cls):
        if field.name in data:
            object.__setattr__(instance, field.name, data[field.name])
        elif field.default_factory is not dataclasses.MISSING:
            object.__setattr__(instance, field.name, field.default_factory())
        elif field.default is not dataclasses.MISSING:
            object.__setattr__(instance, field.name, field.default)
    return instance
