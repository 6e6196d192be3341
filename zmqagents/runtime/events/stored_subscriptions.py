"""Stores the subscriptions that persisted agents add, so that they outlive every process (SPEC.md section 8.5).

The store decides whether such a subscription exists. Some host *announces* it in its member record, as it does any
other. Hosts read the records when they start, when a member has gone, and every ``REFRESH_S``. They then announce those
that nobody else does, and withdraw those whose records are gone. Several hosts may announce one for a while, as after a
split, which duplicates no event. The host whose handler has added it then remains, or else the oldest.

A handler's change is announced at once, but stored with its agent's next commit. If that commit never happens, as after
a rollback, the announcement is undone. So the state and the subscriptions agree. Other changes are stored at once:
those of a job, whose steps don't run again after a rollback, and those that no handler's own commit follows.

AutoGen refuses a subscription that equals another, so all agents but the first rely on the first one's. Each gets its
own record with the same id, and deleting an agent ends a subscription only if no such record is left.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

import msgspec

from zmqagents._logging import Log
from zmqagents._tasks import gather_all
from zmqagents._text import counted
from zmqagents.errors import StateError, StoreError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.codec import to_base_type
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import Phase, Record, SubscriptionEntry
from zmqagents.runtime.activations.activation import Activation, SnapshotRequest
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.context import RunningHandler, running_handler
from zmqagents.runtime.events.subscriptions import TIMEOUT_S, UNSUBSCRIBE, Subscriptions, size_of
from zmqagents.runtime.operations.requests import Operations
from zmqagents.runtime.schema import AGENT_SUBSCRIPTIONS, RECEIPT, subscriptions_of
from zmqagents.runtime.serialization.exceptions import THE_STORE, mark_unavailable
from zmqagents.runtime.tasks import Tasks
from zmqagents.state.damage import decode_stored
from zmqagents.state.records import MAX_NUMBER, StoredRecord, Transaction, Write
from zmqagents.state.store import Change

logger = Log()

REFRESH_S = 60.0  # finds what a command has imported or deleted
PAGE = 1_024  # records


# -- the records ---------------------------------------------------------------------------------------------------


class _Header(msgspec.Struct, frozen=True, array_like=True):
    identity: str
    entry: SubscriptionEntry


_encode = msgspec.msgpack.Encoder(enc_hook=to_base_type).encode
_decode_header = msgspec.msgpack.Decoder(_Header).decode


@dataclass(frozen=True, slots=True)
class _Stored:
    """One agent's record of a subscription."""

    owner: AgentKey
    identity: str
    entry: SubscriptionEntry

    @property
    def key(self) -> str:
        """The record's key. It omits the id, so that an agent which subscribes again replaces its record."""
        return subscriptions_of(self.owner) + hashlib.blake2b(_encode(self.entry), digest_size=16).hexdigest()

    def record(self) -> StoredRecord:
        header = _encode(_Header(self.identity, self.entry))
        return StoredRecord(self.key, 1, AGENT_SUBSCRIPTIONS.name, _position_of(self.identity), header, b"")


def _position_of(identity: str) -> int:
    """Return a record's position in its queue. It is a hash of the id, so that the queue is an index of the ids."""
    digest = hashlib.blake2b(identity.encode(errors="surrogatepass"), digest_size=8).digest()
    return int.from_bytes(digest) % MAX_NUMBER


def _decoded(records: Iterable[StoredRecord | None]) -> Iterator[_Stored]:
    for record in filter(None, records):
        header = decode_stored(record.key, _decode_header, record.header)
        if header is not None:
            yield _Stored(RECEIPT.agent_in(record.key), header.identity, header.entry)


# -- changes that are not stored yet -------------------------------------------------------------------------------


@dataclass(slots=True, eq=False)
class _Change:
    """An addition or a removal, from its announcement until it is stored or undone."""

    records: dict[str, _Stored | None] = field(default_factory=dict)
    """What to store, by key. None deletes a record."""
    added: str | None = None
    """The id that it has announced."""
    ended: list[_Stored] = field(default_factory=list)
    """The records that it deletes or replaces."""
    activation: Activation | None = None
    """The activation whose commit stores it; None if it is stored at once."""
    is_queued: bool = False
    """Whether that activation has it, and so will settle it."""

    def writes(self) -> list[Write]:
        return [Write(key, None, None if stored is None else stored.record()) for key, stored in self.records.items()]

    def identities(self) -> set[str]:
        return {stored.identity for stored in (*self.records.values(), *self.ended) if stored is not None}


class _Uncommitted:
    """The changes that wait for one activation's commit. It implements ``PendingRecords``."""

    def __init__(self, activation: Activation, settle: Callable[[list[_Change], bool], None]) -> None:
        self._activation = activation
        self._settle = settle
        self.changes: dict[_Change, RunningHandler] = {}

    def add_to(self, request: SnapshotRequest) -> None:
        # A commit under the lock is that of a rollback, and omits the changes of the handler that still holds it.
        is_locked = self._activation.is_locked
        due = [change for change, handler in self.changes.items() if handler.has_ended or not is_locked]
        if not due:
            return
        for change in due:
            del self.changes[change]
            for write in change.writes():
                request.add(write)
        request.committed().add_done_callback(partial(self._committed, due))

    def _committed(self, changes: list[_Change], commit: asyncio.Future[None]) -> None:
        self._settle(changes, commit.exception() is None)

    def discard(self) -> None:
        changes = list(self.changes)
        self.changes.clear()
        if changes:
            self._settle(changes, False)


# -- the service ---------------------------------------------------------------------------------------------------


class StoredSubscriptions:
    """Stores, finds and announces the subscriptions of persisted agents, in a process whose store has records.

    ``changed`` and ``has_capacity`` are those of ``SubscriptionHandoff``.
    """

    def __init__(
        self,
        node: Node,
        subscriptions: Subscriptions,
        catalog: Catalog,
        operations: Operations,
        *,
        tasks: Tasks,
        changed: Callable[[int], None],
        has_capacity: Callable[[int], bool],
    ) -> None:
        self._node = node
        self._subscriptions = subscriptions
        self._catalog = catalog
        self._store = catalog.states.store
        self._operations = operations
        self._tasks = tasks
        self._changed = changed
        self._has_capacity = has_capacity
        self._unsettled: dict[_Change, None] = {}
        """All changes that are not stored yet, oldest first."""
        self._touched: set[str] | None = None
        """The ids that have changed during the running refresh, whose read is too old for them."""
        self._unhosted: list[_Stored] = []
        """The records of the last refresh that concern only types which were not registered here."""
        self._refresh_s = 0.0
        """The loop time at which the next refresh is due."""

    # -- adding and removing -----------------------------------------------------------------------------------

    async def add(self, owner: AgentKey, identity: str, entry: SubscriptionEntry) -> None:
        """Store a subscription that has just been announced. Raises StateError, and then withdraws it."""
        new = _Stored(owner, identity, entry)
        change = _Change({new.key: new}, added=identity)
        self._subscriptions.stored.add(identity)
        activation = self._catalog.states.get(owner)
        with self._changing(change, activation):
            change.ended += _decoded(await self._store.get_records([new.key]))
            for stored in await self._with_id(identity):
                if stored.owner == owner and stored.key != new.key:  # the agent now uses the id for another topic
                    change.records[stored.key] = None
                    change.ended.append(stored)
            await self._write(change, activation)

    async def share(self, owner: AgentKey, identity: str, entry: SubscriptionEntry) -> None:
        """Make the agent another owner of a subscription, unless it has an equal one. Raises StateError."""
        new = _Stored(owner, identity, entry)
        if any(new.key in change.records for change in self._unsettled):
            return
        for change in self._unsettled:
            if change.added == identity:  # its first agent's rollback must no longer withdraw it
                change.added = None
        with _as_state_error():
            if await self._store.get_records([new.key]) != [None]:
                return
        if identity in self._subscriptions.owned:  # else it was removed during the read
            self._subscriptions.stored.add(identity)
            change = _Change({new.key: new})
            with self._changing(change, None):
                await self._write_now(change, self._catalog.states.get(owner))

    async def remove(self, identity: str) -> bool:
        """Delete and withdraw a stored subscription, and return whether there was one. Raises StateError."""
        subscriptions = self._subscriptions
        is_from_here = identity in subscriptions.entries() and identity not in subscriptions.adopted
        if is_from_here and identity not in subscriptions.stored:
            return False
        handler = self._own_handler()
        activation = None if handler is None else self._catalog.states.get(handler.key)
        with _as_state_error():
            ended = await self._with_id(identity)
        if not ended:
            return False
        if activation is not None and all(stored.owner != activation.key for stored in ended):
            activation = None  # another agent's subscription is no part of this one's state
        change = _Change(dict.fromkeys(stored.key for stored in ended), ended=ended)
        with self._changing(change, activation):
            self._cancel_additions(identity, spared=change.activation)
            await self._write(change, activation)
        return True

    def _cancel_additions(self, identity: str, spared: Activation | None) -> None:
        """Keep uncommitted records from being stored after their removal. ``spared`` commits its changes in order."""
        for change in self._unsettled:
            if spared is None or change.activation is not spared:
                for key, stored in change.records.items():
                    if stored is not None and stored.identity == identity:
                        change.records[key] = None

    def _own_handler(self) -> RunningHandler | None:
        handler = running_handler()
        return handler if handler is not None and handler.chains is self._node.agents.chains else None

    def _is_committed_with(self, activation: Activation | None) -> bool:
        """Return whether the caller is a handler whose changes the activation commits or discards as a whole."""
        handler = self._own_handler()
        if handler is None or activation is None or handler.key != activation.key:
            return False
        if handler.has_ended or not activation.handlers_running:  # a task that a handler has left behind
            return False
        is_job = handler.published_tokens is not None
        # The changes of an interleaved or re-entrant handler survive the rollback of the lock's holder.
        is_beside_lock = handler.ticket is not None and handler.ticket.per_agent == 1 and not handler.is_exclusive
        return not is_job and not is_beside_lock

    @contextmanager
    def _changing(self, change: _Change, activation: Activation | None) -> Iterator[None]:
        """Count a change as begun, and undo it if the block raises before it is stored or waits for a commit."""
        if self._is_committed_with(activation):
            change.activation = activation
        if activation is not None:
            activation.seen_changes += 1  # so that its handler is not cut off, and finds its own change in a retry
        self._unsettled[change] = None
        self._touch(change.identities())
        try:
            with _as_state_error():
                yield
        except BaseException:
            if change in self._unsettled and not change.is_queued:
                self._settle([change], False)
            raise

    async def _write(self, change: _Change, activation: Activation | None) -> None:
        handler = self._own_handler()
        # A task that the handler doesn't await may have outlasted it, during the reads.
        if handler is None or activation is None or not self._is_committed_with(change.activation):
            await self._write_now(change, activation)
        elif activation.ended:
            raise activation.commit_error()
        else:
            if not isinstance(activation.pending_records, _Uncommitted):
                activation.pending_records = _Uncommitted(activation, self._settle)
            activation.pending_records.changes[change] = handler
            change.is_queued = True
        await self._withdraw_unowned(change.ended)

    async def _write_now(self, change: _Change, activation: Activation | None) -> None:
        # The row's version keeps a replaced or forgotten agent from writing.
        fence = [] if activation is None else [Change(activation.key, activation.version, None)]
        [is_applied] = await self._store.transact([Transaction(change.writes(), fence)])
        if not is_applied:
            raise StateError("a subscription was not changed, since its agent was forgotten or taken over meanwhile")
        del self._unsettled[change]

    def _settle(self, changes: list[_Change], is_stored: bool) -> None:  # noqa: FBT001
        """Finish changes that were committed, or undo those that were not."""
        for change in reversed(changes):
            del self._unsettled[change]
            if not is_stored:
                self._undo(change)
            elif change.ended and self._node.record.phase is Phase.ACTIVE:
                # Until now, another host could find the old records unannounced, and announce them again.
                self._tasks.spawn(self._withdraw_in_background(change.ended), self._tasks.context)

    def _undo(self, change: _Change) -> None:
        if change.added is not None and change.added in self._subscriptions.stored:
            self._drop(change.added)
        for stored in change.ended:
            self._announce(stored)
        change.records.clear()  # for a read that is under way
        self.invalidate()  # a failed commit may have been applied, and another agent may share the added one

    # -- deleted agents ----------------------------------------------------------------------------------------

    @asynccontextmanager
    async def deleting(self, agents: Iterable[AgentKey]) -> AsyncIterator[None]:
        """Withdraw the subscriptions whose last records the block deletes with these agents. Raises StoreError."""
        records: list[StoredRecord] = []
        for prefix in map(subscriptions_of, agents):
            after = ""
            while page := await self._store.list_records(prefix, after, PAGE):
                records += page
                after = page[-1].key
        yield
        await self.deleted(records)

    async def deleted(self, records: Iterable[StoredRecord]) -> None:
        """Withdraw the subscriptions of deleted records, unless other agents share them. Raises StoreError."""
        await self._withdraw_unowned(_decoded(records))

    async def _withdraw_in_background(self, ended: list[_Stored]) -> None:
        with suppress(StoreError):  # the next refresh makes up for it
            await self._withdraw_unowned(ended)

    async def _withdraw_unowned(self, ended: Iterable[_Stored]) -> None:
        for identity in dict.fromkeys(stored.identity for stored in ended):
            remaining = await self._with_id(identity, limit=1)
            if remaining:
                self._take_over(remaining[:1])
                continue
            self._drop(identity)
            holders = [peer.node_id for peer in self._peers() if identity in peer.subscriptions]
            await gather_all(self._ask_to_withdraw(holder, identity) for holder in holders)

    async def _ask_to_withdraw(self, holder: NodeId, identity: str) -> None:
        # One that doesn't respond withdraws it in its next refresh.
        await self._operations.try_ask(holder, UNSUBSCRIBE, (identity, True), timeout_s=TIMEOUT_S)

    async def _with_id(self, identity: str, limit: float = float("inf")) -> list[_Stored]:
        """Return a subscription's records as they will be after the unsettled changes; at least ``limit``, if any."""
        position = _position_of(identity)
        changes = dict(self._unsettled)  # one may be committed during the read, and yet be missing from its result
        found: dict[str, _Stored | None] = {}
        after = position, ""
        size = 2  # most have one record, and the next shows that there is no other
        while True:
            page = await self._store.queued_records(AGENT_SUBSCRIPTIONS.name, after, size)
            own = [record for record in page if record.due_ms == position]
            found.update((stored.key, stored) for stored in _decoded(own))
            for change in changes | self._unsettled:
                found.update(change.records)
            records = [stored for stored in found.values() if stored is not None and stored.identity == identity]
            if len(own) < size or len(records) >= limit:
                return records
            after = position, own[-1].key
            size = PAGE

    # -- announcing --------------------------------------------------------------------------------------------

    def invalidate(self) -> None:
        """Make a refresh due, as when a member has gone with its announcements."""
        self._refresh_s = 0.0

    def is_refresh_due(self) -> bool:
        """Return whether to call ``refresh``. A process without agents has no use for the periodic one."""
        if not self._refresh_s:
            return True
        has_agents = bool(self._node.record.types or self._node.record.pinned)
        return has_agents and asyncio.get_running_loop().time() >= self._refresh_s

    async def refresh(self) -> None:
        """Read all records, and make this process's announcements agree with them. Raises StoreError."""
        self._refresh_s = asyncio.get_running_loop().time() + REFRESH_S
        touched = {identity for change in self._unsettled for identity in change.identities()}
        self._touched = touched
        try:
            found = await self._read_all()
        except StoreError:
            self.invalidate()
            raise
        finally:
            self._touched = None
        for identity in self._subscriptions.stored - touched - {stored.identity for stored in found}:
            self._drop(identity)
        self._unhosted = []
        settled = [stored for stored in found if stored.identity not in touched]
        self._take_over(settled)
        self._displace_older_announcers({stored.identity for stored in settled})

    def type_registered(self) -> None:
        """Announce the subscriptions of a new type at once, so that no event finds the type without them."""
        candidates = self._unhosted
        self._unhosted = []
        self._take_over(candidates)
        if len(self._unhosted) < len(candidates):  # some may have been removed since they were read
            self.invalidate()

    async def _read_all(self) -> list[_Stored]:
        """Return one record for each subscription and each type of its owners."""
        found: dict[tuple[str, str], _Stored] = {}
        after = 0, ""
        while True:
            page = await self._store.queued_records(AGENT_SUBSCRIPTIONS.name, after, PAGE)
            for stored in _decoded(page):
                found.setdefault((stored.identity, agent_type_of(stored.owner)), stored)
            if len(page) < PAGE:
                return list(found.values())
            after = page[-1].due_ms, page[-1].key

    def _take_over(self, candidates: list[_Stored]) -> None:
        """Announce those of this process's types that no peer does, and leave adopted ones to older announcers."""
        own = self._node.record
        subscriptions = self._subscriptions
        hosts = self._catalog.factories.hosts
        peers = self._announcers()
        older = self._older_announcers()
        left_out = 0
        for stored in candidates:
            identity = stored.identity
            if identity in subscriptions.owned:
                subscriptions.stored.add(identity)  # a handover doesn't say so
                if identity in subscriptions.adopted and any(identity in peer.subscriptions for peer in older):
                    self._drop(identity)
            elif not hosts(agent_type_of(stored.owner)) and not hosts(stored.entry.agent_type):
                self._unhosted.append(stored)
            elif not any(identity in peer.subscriptions for peer in peers):
                left_out += not self._announce(stored)
        if own.phase is Phase.JOINING and candidates:  # it doesn't know yet what its peers announce
            self.invalidate()
        elif left_out:
            logger.error(
                "subscriptions-unannounced",
                "%s of persisted agents get no events, because this process can announce no more: add a host",
                counted(left_out, "stored subscription"),
            )

    def _displace_older_announcers(self, identities: set[str]) -> None:
        """Ask older peers to withdraw the subscriptions that handlers have added here. Younger ones do so unasked."""
        # This process can't yield in their place, since it must go on refusing an equal subscription, as AutoGen does.
        subscriptions = self._subscriptions
        entries = subscriptions.entries()
        added_here = (identities & subscriptions.owned.keys()) - subscriptions.adopted
        for peer in self._older_announcers():
            copies = sorted(one for one in added_here if peer.subscriptions.get(one) == entries[one])
            if copies:
                self._tasks.spawn(self._displace(peer.node_id, copies), self._tasks.context)

    async def _displace(self, holder: NodeId, identities: list[str]) -> None:
        for identity in identities:
            if self._node.record.phase is Phase.ACTIVE:  # else it is handing them over, perhaps to that very peer
                await self._ask_to_withdraw(holder, identity)

    def _announce(self, stored: _Stored) -> bool:
        """Announce a stored subscription, and return False if the member record is full."""
        identity = stored.identity
        size_bytes = size_of(identity, stored.entry)
        if identity not in self._subscriptions.entries():
            if not self._has_capacity(size_bytes):
                return False
            self._subscriptions.adopt(identity, stored.entry, stored.owner)
            self._changed(size_bytes)
        if identity in self._subscriptions.owned:
            self._subscriptions.stored.add(identity)
        return True

    def _drop(self, identity: str) -> None:
        self._touch([identity])
        if identity in self._subscriptions.owned:
            self._subscriptions.remove(identity)
            self._changed(0)

    def _touch(self, identities: Iterable[str]) -> None:
        if self._touched is not None:
            self._touched.update(identities)

    def _peers(self) -> list[Record]:
        return [member for member in self._node.membership.live() if member.node_id != self._node.node_id]

    def _announcers(self) -> list[Record]:
        return [peer for peer in self._peers() if peer.phase is Phase.ACTIVE and peer.subscriptions]

    def _older_announcers(self) -> list[Record]:
        own = self._node.record
        return [peer for peer in self._announcers() if (peer.started_ms, peer.node_id) < (own.started_ms, own.node_id)]


@contextmanager
def _as_state_error() -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        failure = StateError(f"a subscription could not be changed in the store: {error}", committed=error.committed)
        if not error.is_permanent:
            mark_unavailable(failure, THE_STORE)
        raise failure from error
