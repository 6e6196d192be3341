"""Records the calls, events and reminders that a job's handler makes outside steps, so that no replay repeats them.

An *effect* is held in memory when it ends, and is stored just before the journal's next entry. So a job without steps
or waits writes nothing, and the journal has the order in which the handler saw calls and steps end. A failed attempt
resets the records that no finished step or wait has followed, so its retry makes those calls again.

A replay finds a record by its recipient and message. A call without one waits until the replay has caught up, as a new
step does. An event without one may have been added by a deploy, and needs no response. So the handler goes on, and the
event is sent once the replay has caught up.

A background task, such as a heartbeat, gets less far in a replay, whose steps take no time. So a replay must reach only
the records of the handler's own task, and of those that it has awaited to their end. Any task stops the job if it sends
another message in place of a recorded one.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextvars import Context, ContextVar, copy_context
from functools import cached_property, partial
from typing import Any, Protocol, TypeAlias

from zmqagents._tasks import create_task, setting
from zmqagents.errors import SerializationError
from zmqagents.runtime.calls.client import Call
from zmqagents.runtime.calls.streaming import PartQueue
from zmqagents.runtime.context import RunningHandler
from zmqagents.runtime.durable.core.differences import DifferenceKind
from zmqagents.runtime.durable.core.entries import EffectKind, Entry, label_of
from zmqagents.runtime.durable.core.handler_life import CANCEL_DELIVERED, CANCEL_PENDING
from zmqagents.runtime.durable.core.message import Payload, encode
from zmqagents.runtime.durable.introspection import is_awaited
from zmqagents.runtime.durable.replay.deferred_copies import defer_copy
from zmqagents.runtime.durable.replay.digests import KnownDigests, digest_of_message, digest_of_value
from zmqagents.runtime.durable.replay.effect_records import Effect, Records
from zmqagents.runtime.durable.replay.identities import CLAIM_S
from zmqagents.runtime.durable.replay.outcomes import raised_from
from zmqagents.runtime.durable.replay.snapshots import snapshot
from zmqagents.runtime.durable.replay.steps import StepRunner
from zmqagents.runtime.durable.store.journal_records import StepOutput, decode_output
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.runtime.serialization.failures import is_failure

MAX_EFFECTS = 100_000  # of one job; a replay stops at a call beyond them, and sends an event again
MAX_HELD_BYTES = 64 << 20  # of the responses since the journal's last entry; a replay stops at one beyond them
MAX_DEFERRED_BYTES = 4 << 20  # beyond them, a job without a journal hashes its messages and serializes responses

skipped_events: ContextVar[int] = ContextVar("zmqagents_skipped_events", default=0)
"""How many recorded events equal the one being published. Its token must not be one of theirs."""


_Outcome: TypeAlias = tuple[Any, BaseException | None]
"""A response, or else an exception."""


def _delivered(steps: StepRunner, stored: Entry, outcome: _Outcome) -> Any:
    response, error = outcome
    if error is not None:
        steps.root.add_failure(error, stored)
        raise error
    return response


class EffectSource(Protocol):
    """The attempt whose handler has the effects, implemented by ``AttemptHandler``."""

    steps: StepRunner | None
    running: RunningHandler

    def is_interrupted(self) -> bool:
        """Return whether the attempt has been asked to end at once."""


class Effects:
    """Holds, stores and replays the effects of one attempt's handler."""

    def __init__(self, attempt: EffectSource, codec: Codec, now_ms: Callable[[], int]) -> None:
        self._attempt = attempt
        self._codec = codec
        self._now_ms = now_ms
        self.held: list[Effect] = []
        self._held_bytes = 0
        self._stored: list[Effect] = []
        """The calls that this attempt has stored, while a failure could still reset them."""
        self.in_flight = 0
        self.last_seen = -2
        """The index of the latest outcome on which an effect has followed; -1 if that precedes all outcomes."""
        self.added: list[tuple[Context, Effect, Callable[[], Awaitable[None]]]] = []
        """The events without a record, until the replay has caught up."""
        self.is_sending_added = False

    # -- calls and reminders -----------------------------------------------------------------------------------

    async def request(
        self,
        kind: EffectKind,
        name: str,
        message: Any,
        work: Coroutine[Any, Any, Any],
        call: Call | None = None,
        *,
        is_harmless: bool = False,
    ) -> Any:
        """Return the recorded response to a call or a reminder's request, or else that of ``work``.

        One that ``is_harmless`` to repeat need not wait for the replay to catch up.
        """
        steps = self._attempt.steps
        try:
            effect = self._begin(kind, name, message)
            replayed = None if steps is None else await self._replay(steps, effect, call, is_harmless=is_harmless)
        except BaseException:
            work.close()
            raise
        if steps is not None and replayed is not None:
            work.close()
            return _delivered(steps, *replayed)
        streamed = None if call is None or call.parts is None else self._watch(call.parts)
        self.in_flight += 1
        try:
            response = await work
        except BaseException as error:
            self._end(effect, None, error, streamed)
            if effect.outcome == "failed":
                await self._take_turn(effect)
            raise
        self._end(effect, response, None, streamed)
        if self._attempt.steps is not None:
            await self._take_turn(effect)
        return response

    def _begin(self, kind: EffectKind, name: str, message: Any) -> Effect:
        steps = self._attempt.steps
        seen = -1 if steps is None else steps.control.order.seen
        effect = Effect(kind, name, b"", seen, asyncio.current_task() is self._attempt.running.task, sys.exception())
        copy = defer_copy(message) if steps is None and self._held_bytes < MAX_DEFERRED_BYTES else None
        if copy is None:
            effect.digest = self._digest_of(message)
        else:
            effect.message = copy
            self._held_bytes += copy.size_bytes
        return effect

    @cached_property
    def _digests(self) -> KnownDigests:
        # A journal that has entries is loaded before the handler runs.
        return KnownDigests() if self._attempt.steps is None else self._attempt.steps.journal.loaded_digests

    def _digest_of(self, message: Any) -> bytes:
        try:
            return digest_of_message(message, self._codec, self._digests)
        except Exception:  # noqa: BLE001 - a local message need not be serializable
            return digest_of_value((type(message).__name__, message))

    async def _replay(
        self, steps: StepRunner, effect: Effect, call: Call | None, *, is_harmless: bool
    ) -> tuple[Entry, _Outcome] | None:
        """Return the effect's record and outcome when their turn has come, or None once the effect may happen."""
        control = steps.control
        if not control.is_recording and control.difference is None:  # its outcome can't be stored any more
            return None
        if effect.kind == "call":
            control.order.enter()
        with control.activity():
            stored = await self._claim(steps, effect) if steps.journal.loaded_count else None
            if stored is not None and await self._has_replayed(steps, stored, call):
                try:
                    return stored, self._decoded(steps, stored)
                except SerializationError as unreadable:
                    await steps.comparison.settle_unreadable(unreadable)
                    steps.journal.reset([stored])
            if steps.root.unreached is not None and not is_harmless:
                await steps.comparison.catch_up(steps.root, f"{effect.name} would be made")
            await self._admit(steps, effect)
        return None

    async def _claim(self, steps: StepRunner, effect: Effect) -> Entry | None:
        """Return the record of an equal message, or of another one that an operator lets stand."""
        stored = self._equal_record(steps, effect)
        if stored is None and self._records.in_place_of(effect) is not None:
            if not steps.control.order.is_only_task:  # another task may be about to send just that message
                await steps.comparison.until_caught_up(steps.root)
                await asyncio.sleep(CLAIM_S if self._records.in_place_of(effect) is not None else 0)
            stored = await self._settle_other_message(steps, effect)
        if stored is None:
            return None
        if stored.is_final:
            await steps.control.settle(DifferenceKind.RESPONSE, label_of(stored))
            await self._replace(steps, stored)
            return None
        self._records.remove(stored)
        unreached = steps.root.unreached
        if unreached is not None and unreached.had_one_task and unreached.is_ahead(stored):
            stored.seen = (effect.seen,)  # later replays must give it to the same item
            steps.journal.amend(stored)
        await steps.comparison.reach(steps.root, stored)
        return stored

    async def _replace(self, steps: StepRunner, stored: Entry) -> None:
        """Give up a record, because a new effect takes its place."""
        self._records.remove(stored)
        steps.control.order.drop(stored)
        steps.journal.reset([stored])
        await steps.comparison.reach(steps.root, stored)

    def _equal_record(self, steps: StepRunner, effect: Effect) -> Entry | None:
        unreached = steps.root.unreached
        for stored in self._records.equal_to(effect):
            # As in ``identities.py``, a later item's record is passed over only if the items look alike.
            is_later = unreached is not None and unreached.had_one_task and unreached.is_ahead(stored)
            if not is_later or self._records.copies[effect.name, stored.arguments] == 1:
                return stored
        return None

    async def _settle_other_message(self, steps: StepRunner, effect: Effect) -> Entry | None:
        """Stop the job if a record with another message is in the effect's place. Return it if it stands."""
        other = self._records.in_place_of(effect)
        if other is None or other.is_kept:
            return other
        if await steps.control.settle(DifferenceKind.MESSAGE, effect.name) == "keep":
            steps.comparison.keep(other)
            return other
        await self._replace(steps, other)
        return None

    @cached_property
    def _records(self) -> Records:
        steps = self._attempt.steps
        if steps is None:
            return Records(iter(()))
        entries, loaded = steps.journal.entries.directly_in(()), steps.journal.loaded_count
        return Records(one for one in entries if one.effect and one.has_ended and one.index < loaded)

    async def _has_replayed(self, steps: StepRunner, stored: Entry, call: Call | None) -> bool:
        if call is not None and call.parts is not None and (body := steps.journal.body_of(stored)):
            for part in decode_output(body).parts:
                call.parts.add(self._codec.decode(part, response=True))
        token = None if call is None else call.token
        if token is None or stored.outcome != "abandoned":
            return await steps.has_replayed(steps.root, stored)
        replaying = create_task(steps.has_replayed(steps.root, stored))
        token.link_future(replaying)
        return await replaying

    def _decoded(self, steps: StepRunner, stored: Entry) -> _Outcome:
        return steps.outcomes.decode(stored, steps.journal.body_of(stored))[:2] if stored.has_output else (None, None)

    async def _admit(self, steps: StepRunner, effect: Effect) -> None:
        """Wait until an effect without a record may happen. Raises CancelledError if the attempt ends first."""
        control = steps.control
        # A cancelled job's replay has to go on, to the steps that its clean-up undoes.
        if control.difference is not None or (control.phase in CANCEL_PENDING and not control.is_behind()):
            await control.halt()
        # It may undo a recorded call, which ``retry()`` must then not skip.
        if control.phase in CANCEL_DELIVERED and effect.kind == "call" and steps.journal.job.has_effects:
            control.begin_effect()

    def _watch(self, parts: PartQueue) -> Callable[[], list[Payload]]:
        """Copy a stream's parts as they are read, and return a function that returns them with the unread ones."""
        copies: list[Payload] = []
        errors: list[Exception] = []

        def copy(part: Any) -> None:
            try:
                if not errors:
                    copies.append(self._encoded(part))
            except Exception as error:  # noqa: BLE001 - the reader gets it all the same
                errors.append(error)

        def all_parts() -> list[Payload]:
            parts.watch = None
            for part in parts.waiting:
                copy(parts.read(part))
            if errors:
                raise errors[0]
            return copies

        parts.watch = copy
        return all_parts

    def _encoded(self, value: Any) -> Payload:
        """Serialize a value now, since the handler may change it before the record is stored."""
        try:
            payload = self._codec.encode(value)
        except SerializationError:  # a local agent may return what only a step's result can be
            payload, loss = self._codec.encode_own(value)
            if loss:
                raise
        if self._held_bytes + len(payload[2]) > MAX_HELD_BYTES:
            raise SerializationError("the responses since the last step are too large")
        self._held_bytes += len(payload[2])
        return payload

    def _end(
        self, effect: Effect, response: Any, error: BaseException | None, streamed: Callable[[], list[Payload]] | None
    ) -> None:
        """Hold an effect that has ended, unless the end of the attempt has cut it off."""
        steps = self._attempt.steps
        self.in_flight -= 1
        if steps is not None:
            steps.control.add_active(0)  # the job may suspend now
        if error is None:
            effect.outcome = "done"
        elif is_failure(error):
            effect.outcome, effect.error = "failed", error
        elif effect.kind == "call" and self._is_cancelled_by_handler():
            effect.outcome, effect.ended_ms = "abandoned", self._now_ms()
        if (
            not effect.outcome
            or len(self.held) + (0 if steps is None else steps.journal.entries.effects) >= MAX_EFFECTS
        ):
            return
        if effect.kind != "event":
            may_defer = steps is None and streamed is None and self._held_bytes < MAX_DEFERRED_BYTES
            effect.response = defer_copy(response) if may_defer else None
            if effect.response is None:
                effect.output = self._output_of(response, streamed)
            else:
                self._held_bytes += effect.response.size_bytes
        self.last_seen = max(self.last_seen, effect.seen)
        self.held.append(effect)
        if not effect.is_own and (task := asyncio.current_task()) is not None and is_awaited(task):
            task.add_done_callback(partial(self._task_ended, effect))

    def _output_of(self, response: Any, streamed: Callable[[], list[Payload]] | None = None) -> StepOutput | None:
        try:
            return StepOutput(
                self._encoded(response), type(response).__module__, [] if streamed is None else streamed()
            )
        except Exception:  # noqa: BLE001 - only a replay needs it, and stops there
            return None

    def _task_ended(self, effect: Effect, task: asyncio.Task[Any]) -> None:
        """Make a replay reach the effect of a task that has ended by itself, unlike a heartbeat."""
        steps = self._attempt.steps
        effect.is_awaited = not task.cancelled()
        if effect.is_awaited and effect.entry is not None and steps is not None and steps.control.is_recording:
            effect.entry.is_optional = False
            steps.journal.amend(effect.entry)

    def _is_cancelled_by_handler(self) -> bool:
        steps = self._attempt.steps
        if steps is None:
            return not self._attempt.is_interrupted()
        return steps.control.phase not in CANCEL_DELIVERED and steps.control.is_by_handler(steps.control.phase)

    async def _take_turn(self, effect: Effect) -> None:
        """Let the outcomes that precede a concurrent call in the journal reach the handler first, as in a replay."""
        steps = self._attempt.steps
        if steps is None or effect.kind != "call" or not steps.control.is_recording:
            return
        order = steps.control.order
        order.enter()
        if order.is_sequential:
            return
        try:
            with steps.control.activity():
                await order.barrier(None)
        except asyncio.CancelledError:
            # The handler's timeout has come between the response and its delivery, and must win in a replay too.
            if self._is_cancelled_by_handler():
                effect.outcome = "abandoned"
                if effect.entry is not None:
                    effect.entry.outcome = "abandoned"
                    steps.journal.amend(effect.entry)
            raise

    # -- events ------------------------------------------------------------------------------------------------

    async def publish(
        self, name: str, message: Any, message_id: str | None, send: Callable[[Any], Awaitable[None]]
    ) -> None:
        """Publish an event with ``send``, unless it is recorded. One with the same ``message_id`` is the same event."""
        effect = self._begin("event", name, message)
        if message_id:
            effect.message_id = digest_of_value([message_id])
        steps = self._attempt.steps
        if steps is None or not steps.journal.loaded_count or not steps.control.is_recording:
            if steps is not None and steps.control.difference is not None:
                with steps.control.activity():
                    await steps.control.halt()
            await self._send(effect, partial(send, message))
            return
        with steps.control.activity():
            stored = self._equal_record(steps, effect)
            # It may have been added before an event with its topic and class, which only the rest of the replay shows.
            if (
                stored is None
                and steps.comparison.is_catching_up(steps.root)
                and not self._stands_in_place(steps, effect)
            ):
                self.added.append((copy_context(), effect, partial(send, snapshot(message))))
                return
            stored = await self._claim(steps, effect)
            if stored is None and steps.control.difference is not None:
                await steps.control.halt()
        if stored is None:
            with setting(skipped_events, self._skipped[name, effect.digest]):
                await self._send(effect, partial(send, message))
        else:
            self._skipped[name, effect.digest] += 1
            _delivered(steps, stored, self._decoded(steps, stored))

    def _stands_in_place(self, steps: StepRunner, effect: Effect) -> bool:
        other = self._records.in_place_of(effect)
        return other is not None and (other.is_kept or bool(steps.control.decision))

    @cached_property
    def _skipped(self) -> Counter[tuple[str, bytes]]:
        return Counter()

    async def _send(self, effect: Effect, send: Callable[[], Awaitable[None]]) -> None:
        self.in_flight += 1
        try:
            await send()
        except BaseException as error:
            self._end(effect, None, error, None)
            raise
        self._end(effect, None, None, None)

    def changed_event(self, stored: Entry) -> bool:
        """Return whether the replay has held back another event in place of this record."""
        return any(self._records.in_place_of(effect) is stored for _, effect, _ in self.added)

    async def send_added(self) -> None:
        """Publish the events that were held back while the replay was catching up."""
        steps = self._attempt.steps
        added, self.added = self.added, []
        for _, effect, _ in added:
            if steps is not None and self._records.in_place_of(effect) is not None:
                await steps.control.settle(DifferenceKind.MESSAGE, effect.name)
        self.is_sending_added = True
        try:
            for context, effect, send in added:
                context.run(skipped_events.set, self._skipped[effect.name, effect.digest])
                await asyncio.get_running_loop().create_task(self._send(effect, send), context=context)
        finally:
            self.is_sending_added = False

    # -- the journal -------------------------------------------------------------------------------------------

    def store(self) -> None:
        """Append the held effects to the journal. Its next write stores them."""
        steps = self._attempt.steps
        if steps is None:
            return
        journal, now_ms = steps.journal, self._now_ms()
        held, self.held, self._held_bytes = self.held, [], 0
        for effect in held:
            effect.ended_ms = effect.ended_ms or now_ms
            if effect.message is not None:
                effect.digest = self._digest_of(effect.message.build())
            if effect.response is not None:
                effect.output = self._output_of(effect.response.build())
                self._held_bytes = 0
            count = len(journal.entries.names_in(()).get(("note", effect.name), ()))
            while journal.entries.find("note", ((effect.name, count),)) is not None:  # a redo leaves gaps
                count += 1
            entry = effect.entry = Entry(
                "note",
                ((effect.name, count),),
                effect.ended_ms,
                ended_ms=effect.ended_ms,
                outcome=effect.outcome,
                seen=(effect.seen,),
                effect=effect.kind,
                arguments=effect.digest,
                sparse=self._digests.sparse_of_messages.get(effect.digest, b""),
                closure=effect.message_id,
                is_optional=not (effect.is_own or effect.is_awaited),
                is_sequential=effect.is_own and steps.control.order.is_sequential,
                elapsed_ms=effect.ended_ms - journal.job.started_ms,
            )
            journal.append(entry, self._body_of(steps, effect, entry))
            if effect.error is not None and effect.outcome == "failed":
                steps.root.add_failure(effect.error, entry)
            effect.message = effect.response = effect.output = None
            if effect.kind == "call":
                self._stored.append(effect)

    def _body_of(self, steps: StepRunner, effect: Effect, entry: Entry) -> bytes:
        output = effect.output
        if effect.error is not None and effect.outcome == "failed":
            return steps.outcomes.encode(entry, None, effect.error, () if output is None else output.parts)
        body = b"" if output is None else encode(output)
        if effect.kind != "event" and not 0 < len(body) <= steps.journal.free_bytes:
            entry.is_final = effect.outcome == "done"
            return b""
        return body

    def errors(self) -> Iterator[BaseException]:
        """Yield the exceptions of the effects that no step has followed."""
        return (effect.error for effect in self.held if effect.error is not None)

    def undoing_call(self, error: BaseException, anchor: int, *, is_own_error: bool) -> tuple[str, bool]:
        """Return the name of a call that has followed the failure, and whether a retry repeats a successful one.

        ``anchor`` is the index of the last finished step or wait, which has made the calls before it final.
        ``is_own_error`` means that no step has raised the error, so the handler may have done so in place of another.
        """
        calls = [
            effect
            for effect in (*self._stored, *self.held)
            if effect.kind == "call" and (effect.entry is None or effect.entry.index > anchor)
        ]
        causes = list(raised_from(error))
        if is_own_error and error.__context__ and all(effect.error is not error for effect in calls):
            causes.append(error.__context__)
        later = [effect for effect in calls if any(effect.handled is cause for cause in causes)]
        applied = (effect.name for effect in later if getattr(effect.error, "executed", None) is not False)
        return next(applied, ""), any(effect.outcome == "done" and effect not in later for effect in calls)
