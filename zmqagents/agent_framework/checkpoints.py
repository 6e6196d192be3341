"""Saves and restores workflows between runs, without pickle.

An ordinary agent has all of its history in the session. A workflow also has some in its executors, with the requests
that it waits for. The framework takes checkpoints only during a run, hence the private names, and it pickles them.
Here an object becomes its class's name and its data. Restoring imports nothing, and creates only the framework's own
types, dataclasses, Pydantic models and enums.
"""
# ruff: noqa: SLF001

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Mapping
from typing import Any

from agent_framework import (
    AgentExecutor,
    AgentResponse,
    WorkflowAgent,
    WorkflowCheckpoint,
    WorkflowEvent,
    WorkflowRunState,
)
from pydantic import BaseModel

from zmqagents.agent_framework.contents import workflows_in
from zmqagents.agent_framework.sessions import check_state
from zmqagents.agent_framework.wire import to_dict
from zmqagents.conversations.objects import copied
from zmqagents.errors import SerializationError
from zmqagents.runtime.api.serialization import class_key, encode_state, is_class, loaded_by_key

_CLASS, _ITEMS = "$class", "$items"
_PLAIN = (str, int, float, bool, type(None))
_PER_CHECKPOINT = {"checkpoint_id", "timestamp"}  # they would make an unchanged workflow look changed


def is_waiting(agent: object) -> bool:
    """Return whether the agent is a workflow with an open request."""
    return isinstance(agent, WorkflowAgent) and agent.workflow.status == WorkflowRunState.IDLE_WITH_PENDING_REQUESTS


def is_running(agent: WorkflowAgent) -> bool:
    """Return whether the framework would refuse another run."""
    return agent.workflow._is_run_active()


async def save(agent: WorkflowAgent) -> dict[str, Any]:
    """Return the workflow's checkpoint. Raises SerializationError if it can't be taken or stored."""
    for workflow in workflows_in([agent.workflow]):
        for executor in workflow.executors.values():
            if isinstance(executor, AgentExecutor):
                check_state(executor._session, f"in the executor {executor.id!r}, session.state")
    try:
        checkpoint = await agent.workflow._runner.build_checkpoint()
    except Exception as error:
        raise SerializationError(
            f"the workflow {agent.name!r} can't be stored, so let on_checkpoint_save return only data: {error}"
            f" ({_root_cause(error)!r:.300})"
        ) from error
    fields = {name: value for name, value in checkpoint.to_dict().items() if name not in _PER_CHECKPOINT}
    try:
        return {"checkpoint": dump(fields), "status": agent.workflow.status.value}
    except (TypeError, ValueError) as error:
        raise SerializationError(
            f"the workflow {agent.name!r} can't be stored and loaded unchanged, because of checkpoint"
            f"{_path_of_fault(fields)}: put only data into its state, its requests and on_checkpoint_save: {error}"
        ) from None
    except RecursionError:
        raise SerializationError(f"the workflow {agent.name!r} can't be stored: its state contains itself") from None


def _path_of_fault(value: Any) -> str:
    """Return the subscripts and attributes that lead to the innermost value that ``dump`` refuses."""
    members: dict[str, Any] = {}
    if type(value) is dict:
        members = {f"[{key!r}]": item for key, item in value.items()}
    elif type(value) in (list, tuple):
        members = {f"[{index}]": item for index, item in enumerate(value)}
    elif isinstance(value, BaseModel | WorkflowEvent) or dataclasses.is_dataclass(value):
        members = {f".{name}": item for name, item in getattr(value, "__dict__", {}).items() if name[0] != "_"}
    for step, member in members.items():
        try:
            dump(member)
        except TypeError, ValueError:
            return step + _path_of_fault(member)
    return ""


def fits(agent: WorkflowAgent, saved: Mapping[str, Any] | None) -> bool:
    """Return whether this is a checkpoint of the workflow's present graph."""
    return saved is not None and saved["checkpoint"]["graph_signature_hash"] == agent.workflow.graph_signature_hash


async def restore(agent: WorkflowAgent, saved: Mapping[str, Any]) -> None:
    """Restore a checkpoint. Raises SerializationError, as when a class is missing or an executor refuses its state."""
    try:
        await agent.workflow._runner.restore_checkpoint(WorkflowCheckpoint.from_dict(load(saved["checkpoint"])))
    except Exception as error:
        raise SerializationError(
            f"the stored state of the workflow {agent.name!r} can't be loaded ({_root_cause(error)!r:.300}): let its"
            " classes and on_checkpoint_restore accept it, or call reset() on the conversation"
        ) from error
    agent.workflow._status = WorkflowRunState(saved["status"])


def _root_cause(error: BaseException) -> BaseException:
    """Return what an executor has raised, which the framework wraps in general terms."""
    while error.__cause__ is not None:
        error = error.__cause__
    return error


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
