"""Asks cluster members to check for writes that the store lost in a failover; see ``state/recovery.py``."""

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
    """Asks the members that share a store to check whether a failover has lost any of their writes."""

    def __init__(
        self, view: ClusterView, operations: Operations, store: GroupCommit, recovery: Recovery, identity: str
    ) -> None:
        self._view = view
        self._operations = operations
        self._store = store
        self._recovery = recovery
        self._feature = REPAIRS_STORE + identity

    def handlers(self) -> list[Handler]:
        """Return the handler of CHECK_SESSION."""
        return [CHECK_SESSION.served_by(self._check)]

    async def _check(self, _: None) -> None:
        await self._store.check_session()

    def member_changed(self, change: MemberChange) -> None:
        """Tell ``Recovery`` of a departed peer, which can no longer check its own writes."""
        if change.change in (MemberEvent.LEFT, MemberEvent.DIED) and self._feature in change.record.features:
            self._recovery.peer_ended(change.record.instance_id)

    async def ask_peers(self) -> bool:
        """Ask the peers that share the store to check for lost writes. Return whether all have done so or left."""
        if self._operations.is_closed:
            return True
        view = self._view
        peers = [peer.node_id for peer in view.members() if self._feature in peer.features and peer.node_id != view.own]
        return all(await asyncio.gather(*map(self._ask, peers)))

    async def _ask(self, peer: NodeId) -> bool:
        response = await self._operations.try_ask(peer, CHECK_SESSION, None, timeout_s=ASK_S)
        return not isinstance(response, NoResponse) or not self._view.is_member(peer)
