"""Records how a tool steers its run through the ``RunContext``, and does the same in a replay.

Hooks and toolsets each get a copy of the context, so its methods are wrapped in the class. They report to the running
step, and outside one they only delegate. The run's usage becomes an instance of a reporting subclass while tools run.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, lru_cache, wraps
from typing import Any

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import RunContext, RunUsage
from pydantic_ai.exceptions import ToolRetryError
from pydantic_ai.messages import AgentStreamEvent

from zmqagents._tasks import setting
from zmqagents.conversations.replay.deps import DepsWatcher
from zmqagents.conversations.replay.recording import Recording
from zmqagents.conversations.replay.values import pack, unpack
from zmqagents.pydantic_ai.compat import REPLAYED_MEMBERS, UNREPLAYABLE_MEMBERS, PendingMessage, publish

_CONFIG = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")


@dataclass
class RunEffects:
    """What one running call has done to its run."""

    ctx: RunContext[Any]
    outer: RunEffects | None
    """The effects of the tool that has started this call's run."""
    calls: list[list[Any]] = field(default_factory=list)
    """The calls of the context's methods: the name, the arguments, and the keyword arguments or an event's class."""
    usage: dict[str, Any] = field(default_factory=dict)
    details: Counter[str] = field(default_factory=Counter)
    changes: list[dict[str, Any]] = field(default_factory=list)
    obstacle: str | None = None
    """The reason why the effects can't be replayed."""

    def stored(self) -> dict[str, Any]:
        """Return the effects as JSON data."""
        usage = self.usage and pack(self.usage)
        members = {"calls": self.calls, "usage": usage, "details": dict(self.details), "changes": self.changes}
        return {name: value for name, value in members.items() if value}


_running: ContextVar[RunEffects | None] = ContextVar("zmqagents_pydantic_ai_effects", default=None)
_usage_observers: Counter[int] = Counter()


def is_in_call() -> bool:
    """Return whether the caller runs in a tool or an output function."""
    return _running.get() is not None


@contextmanager
def observing(ctx: RunContext[Any], watcher: DepsWatcher) -> Iterator[RunEffects]:
    """Collect the effects of the block. They are complete unless it raises."""
    effects, messages = RunEffects(ctx, _running.get()), list(ctx.messages)
    watcher.begin()
    try:
        with setting(_running, effects), _observing_usage(ctx.usage):
            yield effects
        effects.changes = watcher.take_changes()
    except BaseException:
        watcher.note_failure()
        raise
    finally:
        watcher.end()
    if list(map(id, messages)) != list(map(id, ctx.messages[:])):
        effects.obstacle = "it changes ctx.messages"


async def replay(stored: dict[str, Any], ctx: RunContext[Any], watcher: DepsWatcher, recording: Recording) -> None:
    """Apply what ``RunEffects.stored`` has returned."""
    if "usage" in stored or "details" in stored:
        ctx.usage.incr(_usage_of(unpack(stored.get("usage")) or {}, stored.get("details", {})))
    watcher.apply(stored.get("changes", []))  # afterwards, so that a usage that is also in `deps` counts once
    await watcher.stop_if_data_is_lost(recording)
    for name, arguments, options in stored.get("calls", ()):
        if name == "enqueue":
            queue: Any = ctx.pending_messages
            for pending in _pending_messages().validate_json(arguments):
                queue.append(pending)
        elif name == "emit":
            await publish(ctx, _events(options).validate_json(arguments))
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


def _effects_on(ctx: RunContext[Any], name: str) -> RunEffects | None:
    """Return the effects of the running call on this context's run.

    Any call of another run in between is marked as not replayable.
    """
    effects = _running.get()
    while effects is not None and effects.ctx.run_id != ctx.run_id:
        effects.obstacle = f"it calls {name} on the context of another run"
        effects = effects.outer
    return effects


def _note(ctx: RunContext[Any], name: str, arguments: tuple[Any, ...], options: dict[str, Any], result: Any) -> None:
    """Record a call of one of the context's methods."""
    effects = _effects_on(ctx, name)
    if effects is None:
        return
    try:
        if name == "enqueue":  # as queued, with the id that `dequeue` refers to
            queued = [pending for pending in list(ctx.pending_messages or ()) if pending.enqueue_id == result]
            effects.calls.append([name, _pending_messages().dump_json(queued, warnings="error").decode(), None])
        elif name == "emit":
            class_name = f"{type(result).__module__}.{type(result).__qualname__}"
            effects.calls.append([name, _events(class_name).dump_json(result, warnings="error").decode(), class_name])
        elif name in ("load_capability", "unload_capability"):
            capability = arguments[0] if arguments else options.pop("capability")
            ids = [known_id for known_id, known in ctx.capabilities.items() if known is capability]
            effects.calls.append([name, pack(ids or [getattr(capability, "id", capability)]), pack(options)])
        elif name in REPLAYED_MEMBERS:
            effects.calls.append([name, pack(arguments), pack(options)])
        else:
            effects.obstacle = f"it uses ctx.{name}"
    except (TypeError, ValueError) as error:
        effects.obstacle = f"its call of ctx.{name} can't be stored: {error!s:.200}"


def _reporting(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(ctx: RunContext[Any], /, *arguments: Any, **options: Any) -> Any:
        result = method(ctx, *arguments, **options)
        _note(ctx, name, arguments, options, result)
        return result

    @wraps(method)
    async def call_async(ctx: RunContext[Any], /, *arguments: Any, **options: Any) -> Any:
        try:
            result = await method(ctx, *arguments, **options)
        except ToolRetryError:  # a rejected output counts against the run's retries
            _note(ctx, name, arguments, options, None)
            raise
        _note(ctx, name, arguments, options, result)
        return result

    return call_async if inspect.iscoroutinefunction(method) else call


def wrap_context_methods() -> None:
    """Make the methods of ``RunContext`` report their calls. Call this once. Older versions lack some of them."""
    for name, member in list(vars(RunContext).items()):
        if name in (*REPLAYED_MEMBERS, *UNREPLAYABLE_MEMBERS):
            is_property = isinstance(member, property)
            wrapped = property(_reporting(name, member.fget)) if is_property else _reporting(name, member)
            setattr(RunContext, name, wrapped)


@cache
def _pending_messages() -> TypeAdapter[Any]:
    return TypeAdapter(list[PendingMessage], config=_CONFIG)


@lru_cache(maxsize=256)
def _events(class_name: str) -> TypeAdapter[Any]:  # noqa: ARG001
    """Return a type adapter for this class of events. A schema includes only the classes defined before it."""
    return TypeAdapter(AgentStreamEvent, config=_CONFIG)


# -- the usage ---------------------------------------------------------------------------------------------------------


def _counting(usage: RunUsage) -> Iterator[RunEffects]:
    """Yield the running calls whose runs have this usage.

    Parallel tools share it, so comparing it before and after a call would not work.
    """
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
            effects.details.update(
                {name: count for name, count in incr_usage.details.items() if isinstance(count, int)}
            )
        super().incr(incr_usage)


@cache
def _observed(cls: type) -> Any:
    bases = (_ObservedUsage,) if cls is RunUsage else (_ObservedUsage, cls)
    return type(cls.__name__, bases, {"__module__": cls.__module__, "__qualname__": cls.__qualname__})


@contextmanager
def _observing_usage(usage: RunUsage) -> Iterator[None]:
    """Make the usage report its changes in the block. It gets its class back, since the run's caller may own it."""
    if not isinstance(usage, _ObservedUsage):
        own_class: Any = type(usage)
        usage.__class__ = _observed(own_class)
    _usage_observers[id(usage)] += 1
    try:
        yield
    finally:
        _usage_observers[id(usage)] -= 1
        if not _usage_observers[id(usage)]:
            del _usage_observers[id(usage)]
            usage.__class__ = next(cls for cls in type(usage).__mro__ if not issubclass(cls, _ObservedUsage))
