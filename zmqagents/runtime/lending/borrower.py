"""The store of ``state="cluster"``, which runs a store node from its first use until it is closed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

from zmqagents._logging import Log
from zmqagents._tasks import cancel_and_wait, create_task
from zmqagents.config import RuntimeConfig
from zmqagents.errors import ConfigError, StoreError
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.lending.lenders import BorrowingNode
from zmqagents.runtime.lending.store_node import NodeSettings
from zmqagents.state.borrowed import BorrowedEngine, Lender
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.server import UnavailableError

logger = Log()

_POLL_S = 0.02
FIRST_WARNING_S = 5.0
WARNING_S = 60.0


class _Connection:
    """Implements ``Lenders`` with a store node that outlasts the failures after which an engine is reopened."""

    def __init__(self, settings: NodeSettings) -> None:
        self.settings = settings
        self.node: BorrowingNode | None = None
        self.joining: asyncio.Task[None] | None = None

    def open(self, settings: NodeSettings) -> BorrowingNode:
        """Start a store node, unless there is one. Raises ConfigError."""
        if self.node is None:
            self.node = BorrowingNode(settings)
            self.joining = create_task(self.node.cluster.join())
        return self.node

    async def close(self) -> None:
        """End the store node, if there is one."""
        node, joining = self.node, self.joining
        self.node = self.joining = None
        if node is not None and joining is not None:
            await cancel_and_wait(joining)
            await node.leave()

    def choose(self, identity: str, place: str, excluded: Collection[bytes]) -> Lender | None:
        node = self.node or self.open(self.settings.without_ports())
        if not identity:  # the first choice is final, so it takes all members into account
            if self.joining is None or not self.joining.done():
                return None
            self.joining.result()
        return node.choose(identity, place, excluded)

    async def ask(self, lender: Lender, request: bytes) -> bytes:
        if self.node is None:
            raise UnavailableError("it is closed", committed=False)
        return await self.node.ask(lender, request)

    def is_transferring(self) -> bool:
        return self.node is not None and self.node.is_transferring()

    def why_none(self, identity: str) -> str:
        return "it is closed" if self.node is None else self.node.why_none(identity)


class BorrowedStore(GroupCommit):
    """The SQLite file of another member."""

    is_borrowed = True

    def __init__(self, settings: NodeSettings) -> None:
        self._connection = _Connection(settings)
        self._borrowed = BorrowedEngine(self._connection)
        super().__init__(self._borrowed, "the cluster's store")
        self.is_waiting = False
        """Whether ``wait_for_lender`` is under way."""

    async def wait_for_lender(self, config: RuntimeConfig, *, may_wait: Callable[[], bool]) -> None:
        """Wait with the settings of a starting runtime. Raises ConfigError, or StoreError once it may not wait."""
        self._connection.settings = self._connection.settings._replace(config=config)
        self.is_waiting = True
        try:
            await self._find_lender(may_wait)
        finally:
            self.is_waiting = False

    async def _find_lender(self, may_wait: Callable[[], bool]) -> None:
        connection = self._connection
        settings = connection.settings
        node = connection.open(settings.without_ports())
        stand_in = _Connection(settings)
        try:
            if settings.config.port:
                # This process may be the seed of the lenders, which can then find it only at its member's port. They
                # learn of the store node there, and dial it if it can't dial them.
                node.meet(stand_in.open(settings).node.record)
            await self._wait(node, may_wait)
        finally:
            await stand_in.close()

    async def _wait(self, node: BorrowingNode, may_wait: Callable[[], bool]) -> None:
        identity = self._borrowed.identity
        warn_at_s = node.driver.now_s + FIRST_WARNING_S
        while self._connection.choose(identity, "", ()) is None:
            if refusal := node.server_refusal():
                raise ConfigError(f"state='cluster': {refusal}")
            if not may_wait():
                raise StoreError(f"{self.name}: {node.why_none(identity)}", committed=False)
            if node.driver.now_s >= warn_at_s:
                warn_at_s = node.driver.now_s + WARNING_S
                logger.warning("store-awaited", "the start waits for %s: %s", self.name, node.why_none(identity))
            await asyncio.sleep(_POLL_S)

    def meet(self, member: Record) -> None:
        """Connect the store node to this process's member, through which it hears of lenders that come back."""
        if self._connection.node is not None:
            self._connection.node.meet(member)

    async def close(self) -> None:
        """Finish the pending requests, then leave the cluster."""
        try:
            await super().close()
        finally:
            await self._connection.close()

    def close_now(self) -> None:
        """Close the sockets without awaiting: the event loop has ended, or is about to."""
        node = self._connection.node
        self._connection.node = None
        if node is not None:
            node.cluster.close_now()

    def _is_excused(self) -> bool:
        return self._connection.is_transferring()
