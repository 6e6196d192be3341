"""What a runtime of the unnamed cluster calls on its default store."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from zmqagents.config import RuntimeConfig
from zmqagents.errors import ConfigError, StateError
from zmqagents.folder import Folder
from zmqagents.runtime.identities import without_uuids
from zmqagents.runtime.lending.borrower import BorrowedStore
from zmqagents.runtime.lending.store_node import NodeSettings
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.opening import describe_store, open_store
from zmqagents.state.urls import DefaultUrl, is_borrowed
from zmqagents.transport.base import Transport


def store_for(
    config: RuntimeConfig, folder: Folder | None, make_transport: Callable[[], Transport]
) -> GroupCommit | None:
    """Create a runtime's store, if it has one. Raises what ``open_store`` does."""
    if is_borrowed(config.state):
        return BorrowedStore(NodeSettings(config, folder, make_transport))
    if folder is not None and isinstance(config.state, DefaultUrl):
        return DefaultStore(config.state, folder)
    return None if config.state is None else open_store(config.state)


class DefaultStore(GroupCommit):
    """The default store, as one folder sees it."""

    def __init__(self, url: DefaultUrl, folder: Folder) -> None:
        from zmqagents.runtime.default_store.view import FolderView  # noqa: PLC0415 - some builds lack sqlite3

        self._view = FolderView(url.file, folder)
        super().__init__(self._view, describe_store(url))

    async def host(self, agent_type: str, *, is_persisted: bool, is_started: bool) -> None:
        """Take the store if a type needs it, now or at the start. Raises ConfigError if it is another's."""
        if not is_persisted and without_uuids(agent_type) != agent_type:  # a team's type has no earlier work
            return
        if agent_type in self._view.admitted:
            return
        if not is_started:
            self._view.unadmitted[agent_type] = is_persisted
            return
        admit = partial(self._view.admit, agent_type, is_persisted=is_persisted)
        if refusal := await self._call_unbatched(admit):
            raise ConfigError(f"state={self.name!r}: {refusal}")

    def expect_data(self, start: str) -> None:
        """Take the store if it has no owner, but has states or messages of agents whose ids begin like this."""
        self._view.expect_data(start)

    def show_jobs(self, agent_type: str) -> None:
        """Let this process read a type's jobs for as long as the store has no owner."""
        self._view.show_jobs(agent_type)

    def require_no_other_owner(self) -> None:
        """Raise StateError if the store is known to be another's."""
        if self._view.holder:
            raise StateError(f"{self.name}: {self._view.refusal}")
