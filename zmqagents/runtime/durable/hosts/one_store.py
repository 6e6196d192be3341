"""Keeps a cluster to one store (SPEC.md section 8.4.5).

Every member reads from the members' records which store is the cluster's: that of the first member by ``StoreRank``. A
process whose own store is another, or a copy of it, does one of three things:

=====================================  ==================================================================
Its store                              The process
=====================================  ==================================================================
A default one that it doesn't need     *Gives way*: it goes on without that store, until it stops
Any other, at its start                Is refused, before it is a host
Any other, later                       *Yields*: it goes on without that store, while the conflict lasts
=====================================  ==================================================================

Either way it then acts like a process without a store, and its data stays as it is. It leaves each agent type that has
a host with the cluster's store to that host (``withdrawal.py``), and refuses the durable work of its other types.

But a host that gives way at its start borrows the cluster's store, if that is an SQLite file. A mere caller doesn't: it
would start more slowly, and keep the cluster to that file after all hosts have gone.

A default store never comes back. A script would store a job in it while the only worker restarts, and that worker would
then be refused.

*Rejected:* recording the cluster's store for good. There is no place for that record but one of the stores.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Protocol

from zmqagents._logging import Log
from zmqagents.errors import ConfigError
from zmqagents.protocol.members.stores import StoreRank, rank_of
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import BORROWS_STORE, LENDABLE_STORE, LENDS_STORE, Phase
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.cluster.presence import MemberRecord, StoreUse
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.hosts.absent_types import hosted_types
from zmqagents.runtime.durable.hosts.copies import StoreCopies

logger = Log()

_WAYS_OUT = (
    'If that is an SQLite file, use it from here with state="cluster" (ZMQAGENTS_STATE=cluster). If it is a server,'
    " give this process the same URL. For no store, set ZMQAGENTS_STATE=memory or state=None"
)
_WITHOUT_LENDER = (
    "That process borrows a file that nobody lends now. If this one is to lend it, name that file by its absolute path,"
    ' on the machine that has it. Otherwise set state="cluster" (ZMQAGENTS_STATE=cluster), which waits for the lender'
)
_MOVING_DATA = "To move this store's data there, use `zmqagents state export` and `zmqagents state import`"


class OptionalStore(Protocol):
    """What this module needs of a ``DefaultStore``, which documents it."""

    holds_data: bool
    refusal: str
    on_needed: Callable[[], None]

    @property
    def is_needed(self) -> bool:
        """Whether this process would lose something by giving it up."""

    @property
    def persisted_type(self) -> str:
        """One of the persisted types that this process hosts, if it has any."""

    async def replace(self, refusal: str) -> None:
        """Give way to a borrowed store."""

    def require_states_here(self) -> None:
        """Raise ConfigError if a type has its states in a store that was borrowed earlier."""


class OtherStoreError(ConfigError):
    """A start is refused, because the cluster has another store."""


class MustBorrowError(Exception):
    """Ends a start on a default store, which is to be repeated with the store that a member lends."""


class OneStore:
    """Decides whether this process may use its store. It exists in each member that has one, except guests."""

    def __init__(
        self,
        view: ClusterView,
        record: MemberRecord,
        states: StateManager,
        copies: StoreCopies | None,
        default: OptionalStore | None,
    ) -> None:
        """``default`` is the store of ``states`` if that is a default one."""
        self._view = view
        self._record = record
        self._states = states
        self._copies = copies
        self._name = states.store.name
        self._identity = states.store_identity
        self._default = default
        self._ranks: dict[NodeId, StoreRank] = {}
        self._first: StoreRank | None = None
        """The lowest of the other members' ``_ranks``."""
        self._on_change: Callable[[], None] = lambda: None
        if copies is not None:
            copies.on_change = self.refresh
        if self._default is not None:
            self._default.on_needed = self._on_needed
            record.set_store_use(StoreUse.NEEDED if self._default.is_needed else StoreUse.SPARE)

    def member_changed(self, node_id: NodeId) -> None:
        """Take note of a member's new record, or of its end."""
        if node_id == self._view.own:
            return
        member = self._view.member(node_id)
        rank = None if member is None else rank_of(member)
        if rank == self._ranks.get(node_id):
            return
        if rank is None:
            del self._ranks[node_id]
        else:
            self._ranks[node_id] = rank
        self._first = min(self._ranks.values(), default=None)
        self.refresh()

    def _own_rank(self) -> StoreRank:
        own = self._view.node.record
        return StoreRank(
            is_spare=self._record.store_use is StoreUse.SPARE,
            is_joining=own.phase is Phase.JOINING,
            has_yielded=self._record.store_use is StoreUse.YIELDED,
            started_ms=own.started_ms,
            node_id=own.node_id,
            store=self._identity,
        )

    def _rival(self) -> StoreRank | None:
        """Return the member whose store is the cluster's, unless this process uses that store too."""
        first = self._first
        own = self._own_rank()
        # Of several spare stores, the first that is needed becomes the cluster's.
        if first is None or first.is_spare or own < first:
            return None
        if first.store != own.store:
            return first
        if self._copies is None:
            return None
        # A copy must not resume just because the original's member was replaced by one that has yet to be tested.
        is_unproven = own.has_yielded and not self._copies.shares_store(first.node_id)
        return first if is_unproven or self._copies.is_on_copy(first.node_id) else None

    def _conflict(self, rival: StoreRank) -> str:
        other = self._view.node.label(rival.node_id)
        relation = "a copy of" if rival.store == self._identity else "not"
        advice = _WITHOUT_LENDER if self._lacks_lender(rival.store) else _WAYS_OUT
        return f"a cluster has one store, and {self._name} is {relation} the store of {other}. {advice}"

    def _lacks_lender(self, store: str) -> bool:
        """Return whether borrowers are running, but nobody lends them the store."""
        features = [name for member in self._view.members() for name in member.features]
        is_lent = any(name.startswith(f"{LENDS_STORE}{store}:") for name in features)
        return BORROWS_STORE in features and not is_lent

    # -- the start ---------------------------------------------------------------------------------------------

    async def admit(self) -> None:
        """Raise OtherStoreError or MustBorrowError if the cluster has another store. Call it just before joining."""
        first = self._first
        if first is not None and first.store == self._identity and self._copies is not None:
            await self._copies.examine(first.node_id)
        rival = self._rival()
        default = self._default
        if rival is None:
            if default is not None:
                default.require_states_here()
            return
        if default is None or default.holds_data:
            raise OtherStoreError(f"{self._conflict(rival)}. {_MOVING_DATA}")
        if self._may_borrow(rival.store):
            await default.replace(self._conflict(rival))
            logger.info(
                "default-store-unused", "this process borrows the cluster's store, and leaves %s unused", self._name
            )
            raise MustBorrowError
        if default.persisted_type:
            raise OtherStoreError(f"agent type {default.persisted_type!r} is persisted, but {self._conflict(rival)}")
        self._give_way(default, rival)

    def _may_borrow(self, store: str) -> bool:
        """Return whether this process hosts agents, and an active member would lend it the store."""
        ranks = (rank for rank in self._ranks.values() if rank.store == store)
        members = filter(None, (self._view.member(rank.node_id) for rank in ranks))
        has_lender = any(member.phase is Phase.ACTIVE and LENDABLE_STORE in member.features for member in members)
        return has_lender and bool(hosted_types(self._view.node.record))

    def start(self, on_change: Callable[[], None]) -> None:
        """Follow the members from now on. ``on_change`` is called when this process gives up its store, or resumes."""
        self._on_change = on_change
        self.refresh()

    # -- later -------------------------------------------------------------------------------------------------

    def _on_needed(self) -> None:
        if self._record.store_use is StoreUse.SPARE and self._default is not None and self._default.is_needed:
            self._record.set_store_use(StoreUse.NEEDED)

    def refresh(self) -> None:
        """Give up the store if the cluster has another, and resume if that is no longer so."""
        use = self._record.store_use
        if not self._view.is_active or use is StoreUse.GIVEN_UP:
            return
        rival = self._rival()
        if rival is None and use is StoreUse.YIELDED:
            logger.warning("store-resumed", "this process uses %s again, since the cluster has no other", self._name)
            self._set(StoreUse.NEEDED, "")
        elif rival is None or rival.is_joining:  # its start may still fail
            return
        elif self._default is not None and use is StoreUse.SPARE:
            self._give_way(self._default, rival)
        else:
            self._yield_to(rival)

    def _give_way(self, default: OptionalStore, rival: StoreRank) -> None:
        default.refusal = self._conflict(rival)
        level = logging.WARNING if hosted_types(self._view.node.record) else logging.INFO  # a host then refuses jobs
        logger.log(level, "default-store-unused", "this process goes on without a store, since %s", default.refusal)
        self._set(StoreUse.GIVEN_UP, default.refusal)

    def _yield_to(self, rival: StoreRank) -> None:
        conflict = self._conflict(rival)
        if self._record.store_use is not StoreUse.YIELDED:
            logger.error(
                "store-yielded",
                "this process keeps its stored data, but takes no jobs, reminders, durable events or calls to persisted"
                " agents, since %s. %s",
                conflict,
                _MOVING_DATA,
            )
        self._set(StoreUse.YIELDED, conflict)

    def _set(self, use: StoreUse, conflict: str) -> None:
        instance_id = self._view.node.record.instance_id
        refusal = f"{instance_id} takes no durable work: {conflict}" if conflict else ""
        self._view.store_refusal = self._states.refusal = refusal
        if use is not self._record.store_use:
            self._record.set_store_use(use)
            self._on_change()
