"""The cluster's part in the repair of a store after a failover; see ``state/recovery.py``."""

from __future__ import annotations

import asyncio
from types import NoneType

from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import REPAIRS_STORE
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.operations.requests import Handler, NoResponse, Operations, OperationSpec
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.recovery import ASK_S, Recovery

CHECK_SESSION = OperationSpec[None, None](Operation.CHECK_SESSION, NoneType, NoneType, background=True, detached=True)


class SessionChecks:
    """Has the members that share the store with this ``identity`` check whether it has lost writes of theirs."""

    def __init__(
        self, view: ClusterView, operations: Operations, store: GroupCommit, recovery: Recovery, identity: str
    ) -> None:
        self._view = view
        self._operations = operations
        self._store = store
        self._recovery = recovery
        self._feature = REPAIRS_STORE + identity

    def handlers(self) -> list[Handler]:
        """The operations that it serves."""
        return [CHECK_SESSION.served_by(self._check)]

    async def _check(self, _: None) -> None:
        await self._store.check_session()

    def member_changed(self, change: MemberChange) -> None:
        """A peer that has gone can't be asked."""
        if change.change in (MemberEvent.LEFT, MemberEvent.DIED) and self._feature in change.record.features:
            self._recovery.peer_ended(change.record.instance_id)

    async def ask_peers(self) -> bool:
        """Whether all have checked. After a stop, this process has no peers."""
        if self._operations.is_closed:
            return True
        view = self._view
        peers = [one.node_id for one in view.members() if self._feature in one.features and one.node_id != view.own]
        return all(await asyncio.gather(*map(self._ask, peers)))

    async def _ask(self, peer: NodeId) -> bool:
        response = await self._operations.try_ask(peer, CHECK_SESSION, None, timeout_s=ASK_S)
        return not isinstance(response, NoResponse) or not self._view.is_member(peer)
