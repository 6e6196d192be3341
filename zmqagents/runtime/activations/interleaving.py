"""Separates the changes of the handler that has an agent's lock, the *holder*, from those of the others meanwhile.

An interleaved or re-entrant handler responds before the holder commits. If the holder is then rolled back, because a
replay or a retry makes its changes again, the other handler's must stay. Nothing else runs during a *step* of that
handler, from one suspension to the next. So the state is compared before and after each step, and the differences are
applied to the state from before the holder began.

That fails if both have changed the same value. It also fails if the state changes between the steps of both, because
either may have started the task that did it. A job then waits without being suspended, which loses and repeats nothing;
for calls and reminders, see ``rollback.py``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar, cast

from autogen_core import Agent

from zmqagents.errors import SerializationError, StoreError
from zmqagents.runtime.activations.persistence import state_of, state_version_of
from zmqagents.runtime.serialization.state import decode_state, encode_state

T = TypeVar("T")
EndStep: TypeAlias = Callable[[], object] | None
"""What to call after a step; None if it is not observed."""

MAX_STEPS = 32  # of one handler beside one holder, since each costs two snapshots; further ones count as a suspension
_MISSING: Any = object()


class _ConflictError(Exception):
    """The holder and another handler have changed the same value."""


@dataclass(slots=True, eq=False)
class OtherHandler:
    """A handler that runs without its agent's lock. It may begin before a holder, and outlast it."""

    lineage: Collection[int] = ()
    """The holders that wait for it."""
    has_begun: bool = False
    is_cut_off: bool = False
    has_left_no_changes: bool = False
    """Whether it is known to have changed nothing beside a call or a reminder, during which it ended."""


class _Change(NamedTuple):
    author: OtherHandler | None
    """None if only the holder is ruled out."""
    before: bytes
    after: bytes


@dataclass(slots=True)
class _Observed:
    """What one holder has seen of another handler."""

    steps: int = 0
    has_changes: bool = False
    is_in_doubt: bool = False
    """Whether the state has changed in a way that may be its doing, or the holder's."""


class OtherChanges:
    """The changes that other handlers make while one holder has the lock.

    Args:
        running: The agent's other handlers, which the caller keeps up to date.
        read_base: Returns the agent's state from before the holder began, or None if that is unknown.
        position: Returns a value that changes whenever the holder's own code runs, or None if that can't be told.
        contender_id: That of a call or a reminder, whose nested calls count as part of it if they are cut off.
    """

    def __init__(
        self,
        agent: Agent,
        running: Collection[OtherHandler],
        read_base: Callable[[], Awaitable[bytes | None]],
        position: Callable[[], int | None],
        contender_id: int | None,
    ) -> None:
        self._agent = agent
        self.running = running
        self._read_base = read_base
        self._position = position
        self._contender_id = contender_id
        self.has_warned = False
        self.start_from(None)

    def start_from(self, base: bytes | None) -> None:
        """The holder begins, or has committed this state."""
        self.base = base
        """The state from before the holder began, once it is known."""
        self.state: bytes | None = None
        """That state with the changes of the handlers that have ended; None while they have made none."""
        self.is_mixed = False
        """Whether their changes can't be told from the rest."""
        self._stays_mixed = False  # else the end of a running handler may resolve it
        self._observed: dict[OtherHandler, _Observed] = {}
        self._holder_steps = 0  # since it last was the only handler
        self._settled: bytes | None = None  # the base with all changes that precede ``_changes``
        self._changes: deque[_Change] = deque()
        self._last = snapshot_of(self._agent) if self.running else None
        self._last_position = self._position()

    async def load_base(self) -> None:
        """Set ``base``, unless it is unknown or the store fails."""
        if self.base is None:
            with suppress(StoreError):
                self.base = await self._read_base()

    def with_running(self) -> bytes | None:
        """As ``state``, but also with the changes of the handlers that are still running; None on a conflict."""
        with suppress(_ConflictError):
            return self._applied(self._settled, self._changes)
        return None

    # -- observing ---------------------------------------------------------------------------------------------

    def begin_holder_step(self) -> EndStep:
        """What the holder changes in this step casts no doubt on the suspended handlers."""
        self._holder_steps = self._holder_steps + 1 if self.running else 0
        if not self.running or self._stays_mixed or self._holder_steps > MAX_STEPS:
            return None
        self._end_suspension()
        return self._compare

    def begin_step(self, handler: OtherHandler) -> EndStep:
        """Another handler starts or resumes."""
        observed = self._observed.setdefault(handler, _Observed())
        observed.steps += 1
        if self._stays_mixed or observed.is_in_doubt or observed.steps > MAX_STEPS:
            return None
        self._end_suspension()
        return partial(self._end_step, handler)

    def _end_step(self, handler: OtherHandler) -> None:
        """All that has changed since ``begin_step`` is this handler's doing."""
        before, after = self._compare()
        observed = self._observed[handler]
        if before is None or after is None:
            observed.is_in_doubt = True
        elif before != after:
            observed.has_changes = True
            self._changes.append(_Change(handler, before, after))

    def _end_suspension(self) -> None:
        """Account for what has changed since the last step."""
        position = self._last_position
        before, after = self._compare()
        suspended = [self._observed.setdefault(one, _Observed()) for one in self.running if one.has_begun]
        if not suspended or (before is not None and before == after):
            return
        has_holder_paused = position is not None and position == self._last_position
        if has_holder_paused and before is not None and after is not None:
            self._changes.append(_Change(None, before, after))
            for observed in suspended:
                observed.has_changes = True
        else:
            for observed in suspended:
                observed.is_in_doubt = True

    def _compare(self) -> tuple[bytes | None, bytes | None]:
        """The state at the previous comparison, and now."""
        before = self._last
        self._last = snapshot_of(self._agent)
        self._last_position = self._position()
        return before, self._last

    # -- separating --------------------------------------------------------------------------------------------

    async def prepare_end(self, handler: OtherHandler) -> None:
        """The handler has taken its last step. It counts as running until ``end``, which follows even if this fails."""
        observed = self._observed.setdefault(handler, _Observed())
        has_unobserved_steps = observed.is_in_doubt or observed.steps > MAX_STEPS
        if has_unobserved_steps:
            self._end_suspension()
        if observed.has_changes:
            await self.load_base()

    def end(self, handler: OtherHandler) -> None:
        """The handler has left ``running``, and responds now."""
        observed = self._observed.pop(handler, _Observed())
        if not (self._stays_mixed or observed.has_changes or observed.is_in_doubt):
            handler.has_left_no_changes = self._contender_id is not None  # a failed job also discards its earlier ones
            return
        is_part_of_holder = handler.is_cut_off and self._contender_id in handler.lineage
        if is_part_of_holder:
            self._changes = deque(change for change in self._changes if change.author is not handler)
        elif observed.is_in_doubt:
            self._stays_mixed = True
        self._separate()

    def _separate(self) -> None:
        """Bring ``state`` up to date. Changes apply in the order in which they were made."""
        try:
            while self._changes and self._changes[0].author not in self.running:
                self._settled = self._applied(self._settled, [self._changes.popleft()])
        except _ConflictError:
            self._stays_mixed = True
        self.is_mixed = self._stays_mixed
        if self._stays_mixed:
            self._changes.clear()
            return
        try:
            self.state = self._applied(self._settled, [one for one in self._changes if one.author not in self.running])
        except _ConflictError:  # with a handler that is still running, perhaps
            self.is_mixed = True

    def _applied(self, state: bytes | None, changes: Iterable[_Change]) -> bytes | None:
        """The state with these changes. None stands for the base."""
        for _, before, after in changes:
            earlier = state or self.base
            if earlier is None:
                raise _ConflictError
            try:
                merged = _merged(*map(decode_state, (earlier, before, after)))
                state = encode_state(merged, state_version_of(type(self._agent)))
            except SerializationError as error:
                raise _ConflictError from error
        return state


class Stepwise(Generic[T]):
    """Awaits a coroutine, and calls ``begin_step`` before each of its steps."""

    __slots__ = ("_begin_step", "_coroutine")

    def __init__(self, coroutine: Coroutine[Any, Any, T], begin_step: Callable[[], EndStep]) -> None:
        self._coroutine = coroutine
        self._begin_step = begin_step

    def __await__(self) -> Generator[Any, None, T]:
        """A generator would hide the coroutine from ``inspect``, which shows where handlers wait."""
        return cast("Generator[Any, None, T]", self)

    @property
    def cr_await(self) -> Coroutine[Any, Any, T]:
        """As in a coroutine."""
        return self._coroutine

    def __next__(self) -> Any:
        return self.send(None)

    def send(self, value: Any) -> Any:
        """As in a coroutine."""
        return self._step(self._coroutine.send, value)

    def throw(self, *exception: Any) -> Any:
        """As in a coroutine."""
        return self._step(self._coroutine.throw, *exception)

    def close(self) -> None:
        """As in a coroutine."""
        self._coroutine.close()

    def _step(self, resume: Callable[..., Any], *arguments: Any) -> Any:
        end_step = self._begin_step()
        try:
            return resume(*arguments)
        finally:
            if end_step is not None:
                end_step()


def snapshot_of(agent: Agent) -> bytes | None:
    """The agent's state, unless ``save_state`` fails or waits, as it may in the middle of a handler."""
    return at_once(state_of(agent))


def at_once(saving: Coroutine[Any, Any, T]) -> T | None:
    """The result of a coroutine that saves a state; None if it fails or waits."""
    try:
        saving.send(None)
    except StopIteration as finished:
        return cast("T", finished.value)
    except Exception:  # noqa: BLE001 - the holder's own commit reports it, if it lasts
        return None
    saving.close()
    return None


def _merged(base: Any, before: Any, after: Any) -> Any:
    """``base`` with the difference between the other two."""
    if before == after:
        return base
    if base == before:
        return after
    if all(type(value) is dict for value in (base, before, after)):
        keys = {**base, **before, **after}
        merged = {key: _merged(*(one.get(key, _MISSING) for one in (base, before, after))) for key in keys}
        return {key: value for key, value in merged.items() if value is not _MISSING}
    if all(type(value) is list for value in (base, before, after)) and after[: len(before)] == before:
        return base + after[len(before) :]
    if all(type(value) is set for value in (base, before, after)) and after >= before:
        return base | (after - before)
    raise _ConflictError
