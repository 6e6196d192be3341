"""Compares the application's own steps in a turn's function with those that the turn has stored.

The turn that answers an ``ask`` is another job, or none, so the runtime can't do that. The rule is that of a job: the
stored steps come before any new one, and have the same arguments. It covers the function's steps, calls and
questions, and the arguments of a tool's steps. It doesn't cover the model calls and tools of its agents, so edited
instructions stop nothing.

A retry may ask a model again. What follows may then differ, unless a finished step has acted on the first answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any, Literal

from zmqagents.conversations.replay.notes import ORDER_S, OWN_LABEL, OwnRecord, TurnNotes
from zmqagents.conversations.replay.step_names import RIVAL_S, StepNames, UsedName
from zmqagents.conversations.turn import digest_of
from zmqagents.conversations.upgrades.records import own_steps_in
from zmqagents.errors import JobError
from zmqagents.runtime.api.current_job import postpone
from zmqagents.runtime.api.replay import CallDigests, StepPolicy

PATIENCE_S = 10.0  # for other tasks to reach their next stored step, as after a call that isn't recorded

Settle = Callable[[str], Awaitable[str]]
"""Takes the text of a difference, and returns an operator's decision about it, or else stops the turn."""


@dataclass(frozen=True)
class Position:
    """Where a function's code is."""

    scope: str
    """The path of the step that it runs in."""
    functions: tuple[str, ...]
    """The labels of its function, and of those around it whose stored steps come first too. It may have none."""
    is_concurrent: bool
    """Whether it is in another task than the outermost of these functions."""


@dataclass(frozen=True)
class OwnCall:
    """A ``step``, a call to an agent or a ``recorded`` call of the application."""

    kind: Literal["step", "call", "recorded"]
    position: Position
    policy: StepPolicy
    digests: CallDigests

    def stored_in(self, record: OwnRecord) -> OwnRecord:
        """Return a copy of the record with this call's digests."""
        digests = self.digests
        return {**record, "arguments": digests.arguments, "forms": digests.forms, "attributes": digests.attributes}


@dataclass
class _Loop:
    """The plain objects of the calls with one name. One that all share, such as a client, is no item of the loop."""

    first: list[Any]
    items: set[int] = field(default_factory=set)
    """The positions at which a later call has had another object."""
    unlike: dict[int, tuple[str, OwnCall]] = field(default_factory=dict)
    """By position, the path and call of the first record whose object had other attributes."""


class OwnSteps:
    """One attempt's use of the ``own_steps`` in the notes. ``store`` adds records to the journal."""

    def __init__(self, notes: TurnNotes, names: StepNames, store: Callable[[str, OwnRecord], None]) -> None:
        self._notes = notes
        self._records = notes.own_steps
        self._names = names
        self._store = store
        self._ahead: dict[str, None] = {}
        """The paths of the stored records that the replay has yet to reach, in order."""
        self._passed: set[str] = set()
        """Those among them that precede a record which it has reached."""
        self._without_effect: set[str] = set()
        """The paths of the failed steps and ``recorded`` calls that it has yet to reach."""
        self._renamed: dict[str, str] = {}
        """The path of the call that has taken each of these results under another name."""
        self._loops: dict[tuple[str, str], _Loop] = {}
        self._items: dict[tuple[str, str], list[int]] = {}
        """The ``items`` in the records of each scope and name."""
        self._reached = asyncio.Event()
        self._decision = ""

    def restore(self, records: dict[str, OwnRecord], fatal: Collection[str]) -> None:
        """Add the records of earlier attempts, before the first step. The ``fatal`` failures have ended one."""
        self._records |= records
        self._records |= own_steps_in(self._notes.keys, self._notes.steps.keys() - self._records.keys())
        for path, record in list(self._records.items()):
            if "items" in record:
                self._items[record["scope"], record["name"]] = record["items"]
            if record["state"] == "failed" and path in fatal:
                del self._records[path]
            elif record["state"] == "replaced":
                self._names.use_of(record["scope"], record["name"]).claim(record["count"])
            elif record["state"] == "failed" or record["kind"] == "recorded":
                self._without_effect.add(path)
        self._ahead = dict.fromkeys(path for path, record in self._records.items() if record["state"] == "done")

    def note_new_answer(self) -> None:
        """Stop comparing what has had no effect, since a model has given an answer that no earlier attempt had."""
        while self._without_effect:
            path = self._without_effect.pop()
            self._set(path, {**self._records[path], "state": "outdated"})
            self._ahead.pop(path, None)

    def digests_of(
        self, scope: str, name: str, call: Callable[[], Any], owner: asyncio.Task[Any] | None
    ) -> CallDigests:
        """Hash a call. If its classes have gained fields, it gets the digests that it was stored with."""
        use = self._names.use_of(scope, name)
        digests = CallDigests.of(call, owner)
        if use.count_with(digests.key) is not None or not use.unclaimed_counts():
            return digests
        records = [self._records.get(use.path_of(count)) for count in use.unclaimed_counts()]
        stored = [record["forms"] for record in records if record is not None and "forms" in record]

        def is_key(key: str) -> bool:
            return use.count_with(key) is not None

        forms = (form for forms in stored for form in forms)
        return CallDigests.after_deploy(
            call, owner, forms=forms, is_key=None if len(stored) == len(records) else is_key
        )

    def ask(self, position: Position, name: str) -> None:
        """Note that the function's own code asks a question. ``name`` has its function's label."""
        use = self._names.use_of(position.scope, name)
        count = use.next_count
        use.take(count)
        self._reach(use.path_of(count))
        self._set(use.path_of(count), _record_of(use, count, "question", position))
        if not position.is_concurrent:
            self._give_up_skipped_calls()

    def _give_up_skipped_calls(self) -> None:
        """Keep a call after a question from getting the response of one before it, which a cache has made needless."""
        for path in self._passed.intersection(self._ahead):
            record = self._records[path]
            if record["kind"] == "call" and not record["is_concurrent"]:
                self._names.use_of(record["scope"], record["name"]).take(record["count"])
                del self._ahead[path]
                self._notes.skip(path.__eq__)

    @asynccontextmanager
    async def using(self, name: str, call: OwnCall, settle: Settle) -> AsyncIterator[str]:
        """Yield the numbered name of a call, which runs or is replayed during the block."""
        use = self._names.use_of(call.position.scope, name)
        with use.running_one():
            count = await self._find(use, call)
            await self._compare_objects(use, count, call, settle)
            if count is None:
                count = await self._add(use, call, settle)
            else:
                count = await self._compare(use, count, call, settle)
            self._names.set_key(use, count, digest_of(call.digests.key))
            numbered = use.take(count)
            path = use.path_of(count)
            record = self._records.get(path)
            if record is not None and "takes" in record:
                numbered = self._take_result(path, record["takes"])
            elif record is None or record["state"] in ("begun", "outdated"):
                self._records[path] = call.stored_in(_record_of(use, count, call.kind, call.position, "begun"))
            if call.kind == "recorded":
                self.end(path, call, has_failed=False)
            self._reach(path)
            yield numbered

    def end(self, path: str, call: OwnCall, *, has_failed: bool) -> None:
        """Store the arguments of a step that has run, before its outcome."""
        record = call.stored_in(self._records[path])
        record["state"] = "failed" if has_failed else "done"
        record["is_optional"] = call.policy.is_added
        self._set(path, record)

    # -- matching ------------------------------------------------------------------------------------------------------

    async def _find(self, use: UsedName, call: OwnCall) -> int | None:
        """Return the count of the earlier call that this one stands for, or None if it is new."""
        if (use.scope, use.name) in self._items:
            return next((count for count in use.unclaimed_counts() if self._had_items(use, count, call)), None)
        count = use.count_with(call.digests.key)
        if count is not None:
            return count
        if use.unclaimed_counts():  # the earlier attempt may have ended before the second of two such calls began
            await asyncio.sleep(RIVAL_S)
        for count in use.unclaimed_counts():
            if not use.is_concurrent or self._stored_arguments(use, count) == call.digests.arguments:
                return count
        stands_for_any = not call.policy.compares and bool(use.unclaimed_counts())
        if use.unclaimed_counts() or not call.policy.is_added:
            await self._wait_for_others(call.position, ORDER_S if stands_for_any else PATIENCE_S)
        return next((count for count in use.unclaimed_counts() if use.path_of(count) in self._ahead), None)

    def _had_items(self, use: UsedName, count: int, call: OwnCall) -> bool:
        record = self._records.get(use.path_of(count))
        if record is None or not use.had_key(count, call.digests.key):
            return False
        pairs = enumerate(zip_longest(record.get("attributes", ()), call.digests.attributes))
        return all(stored == own for index, (stored, own) in pairs if index in self._items[use.scope, use.name])

    def _stored_arguments(self, use: UsedName, count: int) -> str | None:
        record = self._records.get(use.path_of(count))
        return None if record is None else record.get("arguments")

    def _due(self, position: Position) -> list[str]:
        """Return the paths of the records that the replay must reach before anything new runs at this position."""
        records = ((path, self._records[path]) for path in self._ahead)
        return [
            path
            for path, record in records
            if record["scope"] == position.scope
            and record["function"] in position.functions
            and not record.get("is_optional")
        ]

    async def _wait_for_others(self, position: Position, patience_s: float) -> None:
        """Wait while other tasks reach the stored steps. A replayed task may overtake them, since it takes no time."""
        with suppress(TimeoutError):
            while due := self._due(position):
                if not (position.is_concurrent or any(self._records[path]["is_concurrent"] for path in due)):
                    return
                await asyncio.wait_for(self._reached.wait(), patience_s)

    def _reach(self, path: str) -> None:
        self._without_effect.discard(path)
        if path not in self._ahead:
            return
        for earlier in self._ahead:
            if earlier == path:
                break
            self._passed.add(earlier)
        del self._ahead[path]
        self._reached.set()
        self._reached = asyncio.Event()

    # -- differences ---------------------------------------------------------------------------------------------------

    async def _compare(self, use: UsedName, count: int, call: OwnCall, settle: Settle) -> int:
        """Return the count of a call that stands for an earlier one. It is a new one if the call must run again."""
        path = use.path_of(count)
        record = self._records.get(path)
        if record is None or record["state"] == "outdated" or not call.policy.compares:
            return count
        if record["state"] == "begun" and not self._notes.has_begun(path):  # it has no inner results or answers
            return count
        if record["state"] == "begun" and call.kind == "call":  # a random key or id must not lose its callee's answer
            return count
        if use.had_key(count, call.digests.key):
            return count
        # A record without arguments has only its key, which proves nothing if it also covers other variables.
        is_unknown = "arguments" not in record and call.digests.key != call.digests.arguments
        if is_unknown or record.get("arguments") == call.digests.arguments:
            return count
        use.claim(count)  # a concurrent call must not take it meanwhile
        text = (
            f"{_label_of(record)} has other arguments than it had: read whatever can vary in a step. If its stored"
            f" result should stand, use {call.kind}.options(compare=False)"
        )
        if call.kind == "call":
            text = (
                f"{_label_of(record)} has another message or key than it had: read whatever can vary in a step. If its"
                " stored response should stand, make the call in step.options(compare=False)"
            )
        if await self._decide(text, settle) == "keep":
            self._set(path, call.stored_in(record))
            return count
        self._set(path, {**record, "state": "replaced"})
        self._reach(path)
        self._notes.skip(lambda key: key.startswith(path))
        if call.kind == "recorded":  # none of its steps is stored under its new name
            self._make_optional(self._due(call.position))
        return use.unused_count(use.earlier)

    async def _compare_objects(self, use: UsedName, count: int | None, call: OwnCall, settle: Settle) -> None:
        """Stop if a loop's item has got the result of another. The second call is the first to show the loop."""
        objects = call.digests.objects
        if not (objects and use.earlier and call.policy.compares):
            return
        loop = self._loops.setdefault((use.scope, use.name), _Loop(objects))
        loop.items.update(
            index for index, pair in enumerate(zip_longest(loop.first, objects)) if pair[0] is not pair[1]
        )
        if count is not None and use.path_of(count) in self._ahead:
            earlier = self._records[use.path_of(count)].get("attributes", ())
            for index, (stored, own) in enumerate(zip(earlier, call.digests.attributes, strict=False)):
                if stored != own:
                    loop.unlike.setdefault(index, (use.path_of(count), call))
        for index in sorted(loop.items & loop.unlike.keys()):
            path, other = loop.unlike.pop(index)
            record = self._records[path]
            text = f"{_label_of(record)} has another object than it had: put the item into the step's name"
            if await self._decide(text, settle) == "keep":
                self._set(path, other.stored_in(record))
                continue
            # That item has gone on with the wrong result, so the turn starts over.
            self._set(path, {**record, "items": sorted(loop.items)})
            self._make_optional(path for path in self._records if self._records[path]["scope"] == use.scope)
            await postpone(0)

    async def _add(self, use: UsedName, call: OwnCall, settle: Settle) -> int:
        """Return the count of a new call, if that may run now."""
        self._check_not_renamed(use)
        due = [] if call.policy.is_added else self._due(call.position)
        if not due:
            return use.unused_count(use.earlier)
        label = _label_of(_record_of(use, use.unused_count(use.earlier), call.kind, call.position))
        text = (
            f"{label} is new, but the replay has not reached the stored {_label_of(self._records[due[0]])}: read"
            f" whatever can vary in a step. If a deploy has added it, use {call.kind}.options(added=True)"
        )
        decision = await self._decide(text, settle)
        count = use.unused_count(use.earlier)
        following = next((path for path in self._due(call.position) if path not in self._passed), None)
        if decision == "keep" and following is not None and self._records[following]["kind"] == call.kind:
            record = _record_of(use, count, call.kind, call.position)
            self._set(use.path_of(count), {**call.stored_in(record), "takes": following})
        else:
            self._make_optional(self._due(call.position))
        return count

    async def _decide(self, text: str, settle: Settle) -> str:
        self._decision = self._decision or await settle(text)
        return self._decision

    def _make_optional(self, paths: Iterable[str]) -> None:
        for path in paths:
            self._set(path, {**self._records[path], "is_optional": True})

    def _take_result(self, path: str, stored_path: str) -> str:
        """Return the numbered name of the stored call whose result the renamed call at ``path`` takes."""
        stored = self._records[stored_path]
        self._renamed[stored_path] = path
        self._reach(stored_path)
        if "takes" in stored:
            return self._take_result(path, stored["takes"])
        return self._names.use_of(stored["scope"], stored["name"]).take(stored["count"])

    def _check_not_renamed(self, use: UsedName) -> None:
        """Raise JobError if an added call has taken this one's result, which would make this one run a second time."""
        for count in use.earlier:
            path = self._renamed.get(use.path_of(count))
            if path is not None and self._decision:
                record = self._records[path]
                self._set(path, {**record, "state": "replaced"})
                raise JobError(
                    f'resume(changed="keep") has given the result of {_label_of(self._records[use.path_of(count)])} to'
                    f" {_label_of(record)}, but the code has both: use {record['kind']}.options(added=True)"
                )

    def _set(self, path: str, record: OwnRecord) -> None:
        if self._records.get(path) != record:
            self._records[path] = record
            self._store(path, record)


def _record_of(use: UsedName, count: int, kind: Any, position: Position, state: Any = "done") -> OwnRecord:
    return OwnRecord(
        scope=position.scope,
        function=next(iter(position.functions), None),
        name=use.name,
        count=count,
        kind=kind,
        state=state,
        is_concurrent=position.is_concurrent,
    )


def _label_of(record: OwnRecord) -> str:
    if record["kind"] == "question":
        return "question"
    name = record["name"].removeprefix(record["function"] or "")
    number = f" (number {record['count'] + 1})" if record["count"] else ""
    if record["kind"] == "step":
        return f"step {name.rpartition(OWN_LABEL)[2].removeprefix('step ')!r}{number}"
    if record["kind"] == "call":
        return f"the {name}{number}"
    return f"recorded({name!r}){number}"
