"""Records how a tool steers its run through the ``RunContext``, and does the same in a replay.

The context of one call, and the run's usage while tools run, become instances of subclasses that report to the running
step. Both are objects of the run, and keep their identity, which the framework relies on.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import RunContext, RunUsage
from pydantic_ai.exceptions import ToolRetryError
from pydantic_ai.messages import AgentStreamEvent

from zmqagents.pydantic_ai.compat import PendingMessage
from zmqagents.pydantic_ai.deps import DepsWatcher
from zmqagents.pydantic_ai.values import pack, unpack

_CONFIG = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")


@dataclass
class Effects:
    """What one running call has done to its run."""

    ctx: RunContext[Any]
    outer: Effects | None
    """Of the tool that has started this call's run."""
    calls: list[list[Any]] = field(default_factory=list)
    """Of the context's methods: the name, the arguments and the keyword arguments."""
    usage: dict[str, Any] = field(default_factory=dict)
    details: Counter[str] = field(default_factory=Counter)
    changes: list[dict[str, Any]] = field(default_factory=list)
    obstacle: str | None = None
    """Why they can't be replayed."""

    def stored(self) -> dict[str, Any]:
        """As JSON data."""
        usage = self.usage and pack(self.usage)
        members = {"calls": self.calls, "usage": usage, "details": dict(self.details), "changes": self.changes}
        return {name: value for name, value in members.items() if value}


_running: ContextVar[Effects | None] = ContextVar("zmqagents_pydantic_ai_effects", default=None)
_usage_observers: Counter[int] = Counter()


@contextmanager
def observing(ctx: RunContext[Any], watcher: DepsWatcher) -> Iterator[Effects]:
    """Collect the effects of the block. They are complete unless it raises."""
    effects, messages = Effects(ctx, _running.get()), list(ctx.messages)
    if not isinstance(ctx, _ObservedContext):
        ctx.__class__ = _observed(_ObservedContext, type(ctx))
    previous = _running.set(effects)
    watcher.begin()
    try:
        with _observing_usage(ctx.usage):
            yield effects
        try:
            effects.changes = watcher.take_changes()
        except TypeError as error:
            effects.obstacle = str(error)
    finally:
        watcher.end()
        _running.reset(previous)
    if list(map(id, messages)) != list(map(id, ctx.messages[:])):
        effects.obstacle = "it changes ctx.messages"


async def replay(stored: dict[str, Any], ctx: RunContext[Any], watcher: DepsWatcher) -> None:
    """Apply what ``Effects.stored`` has returned."""
    watcher.apply(stored.get("changes", []))
    if "usage" in stored or "details" in stored:
        ctx.usage.incr(_usage_of(unpack(stored.get("usage")) or {}, stored.get("details", {})))
    for name, arguments, options in stored.get("calls", ()):
        if name == "enqueue":
            queue: Any = ctx.pending_messages
            queue.append(_pending_messages().validate_json(arguments)[0])
        elif name == "emit":
            await ctx.emit(_events().validate_json(arguments))
        elif name == "submit_output":
            with suppress(ToolRetryError):  # the tool's own outcome is replayed afterwards
                await ctx.submit_output(*unpack(arguments), **unpack(options))
        else:
            getattr(ctx, name)(*unpack(arguments), **unpack(options))


def _usage_of(numbers: dict[str, Any], details: dict[str, int]) -> RunUsage:
    usage = RunUsage(details=dict(details))
    vars(usage).update(numbers)
    return usage


# -- the context -------------------------------------------------------------------------------------------------------


def _effects_on(ctx: RunContext[Any], name: str) -> Effects | None:
    """Those of the running call on this context's run. A call of another run in between can't be replayed."""
    effects = _running.get()
    while effects is not None and effects.ctx.run_id != ctx.run_id:
        effects.obstacle = f"it calls {name} on the context of another run"
        effects = effects.outer
    return effects


def _note(ctx: RunContext[Any], name: str, arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
    if (effects := _effects_on(ctx, name)) is not None:
        try:
            effects.calls.append([name, pack(arguments), pack(options)])
        except TypeError as error:
            effects.obstacle = f"it calls ctx.{name}, and {error}"


def _note_object(ctx: RunContext[Any], name: str, adapter: TypeAdapter[Any], value: object) -> None:
    if (effects := _effects_on(ctx, name)) is not None:
        try:
            effects.calls.append([name, adapter.dump_json(value, warnings="error").decode(), None])
        except ValueError as error:
            effects.obstacle = f"it calls ctx.{name} with something that can't be stored: {error!r:.200}"


def _refuse(ctx: RunContext[Any], name: str) -> None:
    if (effects := _effects_on(ctx, name)) is not None:
        effects.obstacle = f"it uses ctx.{name}"


class _ObservedContext(RunContext[Any]):
    def enqueue(self, *content: Any, **options: Any) -> str | None:
        enqueue_id = super().enqueue(*content, **options)
        for pending in list(self.pending_messages or ()):
            if pending.enqueue_id == enqueue_id:
                _note_object(self, "enqueue", _pending_messages(), [pending])
        return enqueue_id

    def dequeue(self, *arguments: Any, **options: Any) -> bool:
        _note(self, "dequeue", arguments, options)
        return super().dequeue(*arguments, **options)

    def set_enqueue_priority(self, *arguments: Any, **options: Any) -> bool:
        _note(self, "set_enqueue_priority", arguments, options)
        return super().set_enqueue_priority(*arguments, **options)

    def load_capability(self, capability: Any) -> bool:
        is_new = super().load_capability(capability)
        capability_id = next((name for name, one in self.capabilities.items() if one is capability), None)
        _note(self, "load_capability", (capability_id or getattr(capability, "id", capability),), {})
        return is_new

    def request_compaction(self, **options: Any) -> None:
        super().request_compaction(**options)
        _note(self, "request_compaction", (), options)

    async def submit_output(self, *arguments: Any, **options: Any) -> None:
        _note(self, "submit_output", arguments, options)  # a rejected one counts against the run's retries
        await super().submit_output(*arguments, **options)

    async def emit(self, event: Any, /) -> Any:
        emitted = await super().emit(event)
        _note_object(self, "emit", _events(), emitted)
        return emitted

    def cancel(self) -> None:
        _refuse(self, "cancel")
        super().cancel()

    @property
    def in_flight(self) -> Any:
        _refuse(self, "in_flight")
        return super().in_flight


@cache
def _pending_messages() -> TypeAdapter[Any]:
    return TypeAdapter(list[PendingMessage], config=_CONFIG)


def _events() -> TypeAdapter[Any]:
    """Not cached: the schema includes the classes of custom events that are defined so far."""
    return TypeAdapter(AgentStreamEvent, config=_CONFIG)


@cache
def _observed(observer: type, cls: type) -> Any:
    bases = (observer,) if issubclass(observer, cls) else (observer, cls)
    return type(cls.__name__, bases, {"__module__": cls.__module__, "__qualname__": cls.__qualname__})


# -- the usage ---------------------------------------------------------------------------------------------------------


def _counting(usage: RunUsage) -> Iterator[Effects]:
    """The running calls whose runs have this usage. Parallel tools share it, so their difference would not do."""
    effects = _running.get()
    while effects is not None:
        if effects.ctx.usage is usage:
            yield effects
        effects = effects.outer


class _ObservedUsage(RunUsage):
    def __setattr__(self, name: str, value: Any) -> None:
        if hasattr(value, "real"):  # any number; a cost is a Decimal
            added = value - (getattr(self, name, None) or 0)
            for effects in _counting(self) if added else ():
                effects.usage[name] = effects.usage.get(name, 0) + added
        super().__setattr__(name, value)

    def incr(self, incr_usage: Any) -> None:
        for effects in _counting(self):
            effects.details.update({name: one for name, one in incr_usage.details.items() if isinstance(one, int)})
        super().incr(incr_usage)


@contextmanager
def _observing_usage(usage: RunUsage) -> Iterator[None]:
    """The caller of a run may own its usage, which therefore gets its class back."""
    if not isinstance(usage, _ObservedUsage):
        usage.__class__ = _observed(_ObservedUsage, type(usage))
    _usage_observers[id(usage)] += 1
    try:
        yield
    finally:
        _usage_observers[id(usage)] -= 1
        if not _usage_observers[id(usage)]:
            del _usage_observers[id(usage)]
            usage.__class__ = next(cls for cls in type(usage).__mro__ if not issubclass(cls, _ObservedUsage))
