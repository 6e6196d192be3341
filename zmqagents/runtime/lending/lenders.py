"""The store node of a borrower: it finds the lenders, chooses one, and sends it the requests."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection
from typing import Any

from zmqagents._text import printable
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.members.stores import cluster_store
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import BORROWS_STORE, LEAVING, LENDS_STORE, REPAIRS_STORE, Record
from zmqagents.runtime.lending.store_node import NodeSettings, StoreNode
from zmqagents.state.borrowed import Lender
from zmqagents.state.engine import RejectedError
from zmqagents.state.server import UnavailableError

STORE_NODE_GRACE_S = 1.0  # for a connection to a store node, before its member's event loop serves instead
_MEMBER_POLL_S = 0.1  # while a request waits there
STALL_S = 2.0  # without progress, after which a transfer no longer excuses a late response
LENDER_ADVICE = "start a process with ZMQAGENTS_STATE=sqlite:FILE on the machine that has the file"


def _lender_of(record: Record) -> Lender | None:
    for feature in record.features:
        if feature.startswith(LENDS_STORE):
            identity, _, rest = feature.removeprefix(LENDS_STORE).partition(":")
            place, _, inode = rest.partition(":")
            return Lender(record.node_id, record.instance_id.removesuffix("/store"), identity, place, inode)
    return None


class BorrowingNode(StoreNode):
    """Implements ``Lenders``."""

    # ruff: noqa: D102

    def __init__(self, settings: NodeSettings) -> None:
        self._lenders: dict[NodeId, Lender] = {}
        self._members: dict[NodeId, float] = {}
        """The lenders that are no store nodes, and from when each may be asked."""
        self._hung: NodeId | None = None
        """The latest lender that has stayed connected, but has let a request time out."""
        self._latest: Lender | None = None
        """The lender of the latest request."""
        self._progress: object = None
        self._progress_s = -math.inf
        super().__init__(settings, BORROWS_STORE)

    def on_member_changed(self, change: MemberChange) -> None:
        node_id = change.record.node_id
        lender = _lender_of(change.record)
        is_closing = change.record.guest and change.record.phase is LEAVING  # a draining member still serves
        if lender is None or is_closing or change.change in (MemberEvent.LEFT, MemberEvent.DIED):
            self._lenders.pop(node_id, None)
            self._members.pop(node_id, None)
            return
        self._lenders[node_id] = lender
        if not change.record.guest:
            self._members.setdefault(node_id, self.driver.now_s + STORE_NODE_GRACE_S)

    def on_tick(self, late_s: float) -> None:
        progress = None if self._latest is None else self.node.transfer_progress(self._latest.node_id)
        if progress is not None and progress != self._progress:
            self._progress_s = self.driver.now_s
        self._progress = progress

    def is_transferring(self) -> bool:
        return self.driver.now_s - self._progress_s < STALL_S

    def choose(self, identity: str, place: str, excluded: Collection[bytes]) -> Lender | None:
        if not identity:
            if (first := self.first_lender()) is None:
                return None
            identity, place = first.identity, first.place
        now_s = self.driver.now_s
        candidates = [
            lender
            for node_id, lender in self._lenders.items()
            if lender.identity == identity and node_id not in excluded and self._members.get(node_id, 0) <= now_s
        ]
        candidates.sort(key=lambda one: (one.place != place, one.node_id == self._hung, one.node_id in self._members))
        for lender in candidates:
            if self.node.connect(lender.node_id, now_s):
                return lender
        self.driver.perform()
        return None

    def first_lender(self) -> Lender | None:
        """Return the oldest lender of the cluster's store, which is the store of its oldest member."""
        identity = cluster_store(self.node.membership.live())
        lenders = (self._lenders[node_id] for node_id in sorted(self._lenders))
        return next((lender for lender in lenders if identity in ("", lender.identity)), None)

    async def ask(self, lender: Lender, request: bytes) -> bytes:
        node = self.node
        record = node.membership.get(lender.node_id)
        if record is not None and len(request) > record.max_payload_bytes:
            raise RejectedError(f"a request of {len(request):,} bytes is over the max_message_bytes of {lender.label}")
        call_id = node.pending.next_id()
        frame = f.Agent(
            call_id=call_id, operation=f.Operation.STORE_REQUEST, agent="", timeout_ms=None, payload=request
        )
        ended: asyncio.Future[f.Reply | f.Error | CallFailure] = self.driver.loop.create_future()
        self._latest = lender
        if self.driver.closed or not node.call(lender.node_id, frame, ended, None, self.driver.now_s):
            raise UnavailableError(f"{lender.label} has gone", committed=False)
        self.driver.message_queued(urgent=True)
        try:
            if lender.node_id in self._members and await self._finds_store_node_first(lender, ended):
                node.cancel(call_id)
                raise UnavailableError(f"the event loop of {lender.label}, which lends it, is busy")
            outcome = await ended
        except asyncio.CancelledError:
            self._hung = lender.node_id
            node.cancel(call_id)
            raise
        if isinstance(outcome, f.Reply):
            return bytes(outcome.payload)
        if isinstance(outcome, f.Error) and outcome.code == f.ErrorCode.UNSERIALIZABLE:
            raise RejectedError(printable(outcome.text))  # only rows are that large, and claiming again does no harm
        is_unsent = outcome is CallFailure.UNDELIVERABLE
        raise UnavailableError(f"{lender.label}, which lends it, was lost", committed=False if is_unsent else None)

    async def _finds_store_node_first(self, member: Lender, ended: asyncio.Future[Any]) -> bool:
        """Wait for a member's response, or for a connection to a store node on its file, and return which came first.

        After lost connections, the one to the member may be back first, although a handler blocks its event loop.
        """
        while True:
            await asyncio.wait([ended], timeout=_MEMBER_POLL_S)
            if ended.done():
                return False
            best = self.choose(member.identity, member.place, ())
            if best is not None and best.place == member.place and best.node_id not in self._members:
                return True

    def why_none(self, identity: str) -> str:
        identity = identity or cluster_store(self.node.membership.live())
        lenders = [lender for lender in self._lenders.values() if identity in ("", lender.identity)]
        if lenders:
            return f"{lenders[0].label} lends it, but this process can't connect to that one"
        if self._lenders and identity:
            label = next(iter(self._lenders.values())).label
            return f"{label} lends another file than the cluster's: {LENDER_ADVICE}"
        if self._latest is not None:
            return f"{self._latest.label} has lent it, and is gone: {LENDER_ADVICE}"
        advice = f"no member lends an SQLite file: {LENDER_ADVICE}"
        return self.server_refusal() or f"{advice}. {self.cluster.explain_missing_peer()}".strip()

    def server_refusal(self) -> str:
        """Return why no lender will come if the cluster's store is a database server; else empty."""
        for member in () if self._lenders else self.node.membership.live():
            if not member.guest and any(name.startswith(REPAIRS_STORE) for name in member.features):
                return (
                    f"only an SQLite file is lent, but the store of {member.instance_id} is Redis or PostgreSQL: give"
                    " this process the same URL"
                )
        return ""
