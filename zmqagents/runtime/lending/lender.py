"""Lends this process's SQLite file, from the first sight of a borrower until the process has stopped."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial

from zmqagents._logging import Log
from zmqagents._platform import environment
from zmqagents._tasks import cancel_and_wait, create_task
from zmqagents.errors import ConfigError, StoreError
from zmqagents.protocol.link.events import PendingAck
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, CallId, NodeId
from zmqagents.protocol.wire.records import BORROWS_STORE, LENDABLE_STORE, LENDS_STORE, Phase, Record
from zmqagents.runtime.lending.store_node import NodeSettings, StoreNode
from zmqagents.runtime.operations.requests import OperationHandler
from zmqagents.state.group_commit import TIMEOUT_S, GroupCommit
from zmqagents.state.lent import LentStore
from zmqagents.state.loans import Loan

logger = Log()

_RETRY_S = 1.0  # after the file could not be opened


def _feature_of(loan: Loan) -> str:
    place = hashlib.blake2b(loan.place.encode(errors="surrogateescape"), digest_size=8).hexdigest()
    return f"{LENDS_STORE}{loan.identity}:{place}:{loan.inode or ''}"


class LendingNode(StoreNode):
    """The store node of a lender. It has an event loop to itself, which SQLite's calls may block."""

    def __init__(self, settings: NodeSettings, loan: Loan) -> None:
        config = replace(settings.without_ports().config, discovery="none")  # its member introduces it to the others
        super().__init__(settings._replace(config=config), _feature_of(loan))
        self._store = LentStore(loan.connect(may_block=True))
        self._is_closing = False

    def on_incoming(
        self, peer: NodeId, pending_ack: PendingAck | None, frame: f.Request | f.Event | f.Agent | f.Cancel
    ) -> None:
        """Serve a store request, or refuse any other."""
        if isinstance(frame, f.Agent) and frame.operation == f.Operation.STORE_REQUEST and not self._is_closing:
            self._store.submit(frame.payload).add_done_callback(partial(self._reply, peer, frame.call_id))
        else:
            super().on_incoming(peer, pending_ack, frame)

    def _reply(self, peer: NodeId, call_id: CallId, response: asyncio.Future[bytes]) -> None:
        reply = f.Reply(call_id=call_id, type_name="", content_type="application/msgpack", payload=response.result())
        self.respond(peer, reply)

    async def leave(self) -> None:
        """Finish the requests that have arrived, and leave. Borrowers repeat later ones at another lender."""
        self._is_closing = True
        self.cluster.announce_leaving()
        try:
            await self._store.close()
        finally:
            await super().leave()


async def _serve(settings: NodeSettings, loan: Loan, member: Record, stop_requested: Future[None]) -> None:
    """Run the store node of ``member``."""
    try:
        node = LendingNode(settings, loan)
    except ConfigError as error:  # such as a lack of file descriptors
        logger.warning("store-node-failed", "the store is served by this process's event loop alone: %s", error)
        return
    node.meet(member)
    joining = create_task(node.cluster.join())
    try:
        await asyncio.wrap_future(stop_requested)
    finally:
        await cancel_and_wait(joining)
        await node.leave()


class Lending:
    """The lending of one started runtime. ``announce`` adds a feature to its member record."""

    def __init__(
        self, settings: NodeSettings, node: Node, store: GroupCommit | None, announce: Callable[[str], None]
    ) -> None:
        self._settings = settings
        self._node = node
        self._store = None if settings.config.guest else store  # a guest may go at any moment
        self._announce = announce
        self._starting: asyncio.Task[None] | None = None
        self._loan: Loan | None = None
        self._on_event_loop: LentStore | None = None
        self._stop_requested: Future[None] = Future()
        self._thread_ended: asyncio.Future[None] | None = None

    def handlers(self) -> dict[int, OperationHandler]:
        """Return the handler for the borrowers that can't reach the store node."""
        return {f.Operation.STORE_REQUEST: OperationHandler(self._perform, background=True)}

    def poll(self) -> None:
        """Begin to lend if this process has joined, and a borrower is waiting."""
        store = self._store
        if store is None or self._starting is not None or self._node.record.phase is not Phase.ACTIVE:
            return
        is_lendable = LENDABLE_STORE in self._node.record.features  # not while the cluster has another store
        if is_lendable and any(BORROWS_STORE in member.features for member in self._node.membership.live()):
            self._starting = create_task(self._start(store))

    async def _start(self, store: GroupCommit) -> None:
        while True:
            with suppress(StoreError):  # this process's own use of the file reports it
                loan = await store.lend()
                break
            await asyncio.sleep(_RETRY_S)
        if loan is None:
            return
        self._loan = loan
        self._announce(_feature_of(loan))
        serve = partial(_serve, self._settings, loan, self._node.record, self._stop_requested)
        self._thread_ended = environment.current.run_in_own_loop(serve, "zmqagents-lender")
        logger.info("store-lent", "%s is lent to the processes with state='cluster'", store.name)

    async def _perform(self, _agent: AgentKey, request: bytes) -> bytes:
        if self._loan is None:
            raise StoreError("it lends no store", committed=False)
        if self._on_event_loop is None:
            self._on_event_loop = LentStore(self._loan.connect(may_block=False))
        return await self._on_event_loop.submit(request)

    async def stop(self) -> None:
        """Stop lending. Call it after the drain, since a handler here may have waited for a borrower's commit."""
        self.stop_now()
        if self._starting is not None:
            await cancel_and_wait(self._starting)
        if self._on_event_loop is not None:
            await self._on_event_loop.close()
        if self._thread_ended is not None:  # a hung disk must not keep the process from ending
            await asyncio.wait([self._thread_ended], timeout=TIMEOUT_S)

    def stop_now(self) -> None:
        """Tell the thread to end, without awaiting: the event loop may have ended."""
        self._store = None
        self._loan = None
        if not self._stop_requested.done():
            self._stop_requested.set_result(None)
