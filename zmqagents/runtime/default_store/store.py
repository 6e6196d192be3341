"""What a runtime calls on its default store, and why it may have none."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, override

from zmqagents.config import RuntimeConfig, default_file
from zmqagents.errors import ConfigError, StateError
from zmqagents.folder import Folder
from zmqagents.runtime.default_store.contents import reads_of_data, stores_data
from zmqagents.runtime.identities import without_uuids
from zmqagents.runtime.lending.borrower import BorrowedStore
from zmqagents.runtime.lending.store_node import NodeSettings
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.loans import Loan
from zmqagents.state.opening import describe_store, open_store
from zmqagents.state.records import Transaction
from zmqagents.state.urls import DefaultUrl, default_url, is_borrowed, url_of
from zmqagents.transport.base import Transport


class Absence(NamedTuple):
    """What a process says that would have a default store, but can't. Either text may be empty."""

    refusal: str = ""
    """Why it hosts no persisted type, and what to set."""
    warning: str = ""
    """What it logs when it hosts any other type."""


def choose_default(config: RuntimeConfig) -> tuple[DefaultUrl | None, Absence]:
    """Return the URL of this user's default SQLite file, or None if not all processes can share it."""
    if not config.is_local:
        return None, _absence_among_machines(config.cluster)
    try:
        return default_url(config.cluster), Absence()
    except (OSError, RuntimeError) as error:  # there is no home
        warning = (
            f"agents' states are held only in memory, and end with their last process: {error}. Set ZMQAGENTS_STATE to"
            " a store, or to 'memory' if that is what you want"
        )
        return None, Absence(warning=warning)


def _absence_among_machines(cluster: str) -> Absence:
    url = "sqlite:FILE"
    exists = False
    with suppress(OSError, RuntimeError):  # there is no home
        file = default_file(cluster)
        url = url_of(file)
        exists = file.is_file()
    reason = "this process has no default store, because other machines may join its cluster"
    purpose = "to keep the data of the default store" if exists else "to store states on this machine"
    ways_out = (
        f"Set ZMQAGENTS_STATE={url} {purpose}, ZMQAGENTS_STATE=cluster to use the SQLite store of another member, or"
        " ZMQAGENTS_STATE=memory to store nothing"
    )
    warning = f"{reason}, so any jobs and reminders in that file don't run. {ways_out}" if exists else ""
    return Absence(f"{reason}. {ways_out}", warning)


def store_for(
    config: RuntimeConfig, folder: Folder | None, make_transport: Callable[[], Transport]
) -> GroupCommit | None:
    """Create a runtime's store, if it has one. Raises what ``open_store`` does."""
    if is_borrowed(config.state):
        return BorrowedStore(NodeSettings(config, folder, make_transport))
    if isinstance(config.state, DefaultUrl):
        return DefaultStore(config.state, folder)
    return None if config.state is None else open_store(config.state)


class DefaultStore(GroupCommit):
    """The default store, which knows whether its process needs it. With a ``folder``, it is that folder's view."""

    def __init__(self, url: DefaultUrl, folder: Folder | None) -> None:
        # Some builds of Python lack sqlite3.
        from zmqagents.runtime.default_store.view import FolderView  # noqa: PLC0415
        from zmqagents.state.sqlite import SqliteStore  # noqa: PLC0415

        self._view = None if folder is None else FolderView(url.file, folder)
        self._file = self._view or SqliteStore(url.file)
        super().__init__(self._file, describe_store(url))
        self._types: set[str] = set()
        """The registered types that may have data from an earlier run."""
        self.persisted_type = ""
        """One of the persisted types that this process hosts, if it has any."""
        self.holds_data = False
        """Whether it has data of this process's types, or any that this process has written."""
        self.refusal = ""
        """Why this process has given it up for the cluster's store, until its next start."""
        self.is_replaced = False
        """Whether this process borrows that store, and so may host persisted types."""
        self.on_needed: Callable[[], None] = lambda: None
        """A callback for when ``is_needed`` may have become true."""

    @property
    def is_needed(self) -> bool:
        """Whether this process would lose something by giving it up."""
        return self.holds_data or bool(self.persisted_type)

    @override
    async def start(self, cluster: str) -> str:
        identity = await super().start(cluster)
        self.refusal = ""
        self.is_replaced = False
        has_data = await self._has_data(sorted(self._types))
        self.holds_data |= has_data
        return identity

    @override
    def submit(
        self,
        transactions: Sequence[Transaction],
        *,
        divisible: bool = False,
        has_sequel: bool = False,
        is_step: bool = False,
    ) -> asyncio.Future[Sequence[bool]]:
        if not self.holds_data and not self._holder and any(map(stores_data, transactions)):
            self.holds_data = True
            self.on_needed()
        return super().submit(transactions, divisible=divisible, has_sequel=has_sequel, is_step=is_step)

    @override
    async def lend(self) -> Loan | None:
        loan = await super().lend()
        if loan is not None:  # the borrowers' writes don't pass through here
            self.holds_data = True
            self.on_needed()
        return loan

    @property
    def _holder(self) -> str:
        return "" if self._view is None else self._view.holder

    async def host(self, agent_type: str, *, is_persisted: bool, is_started: bool) -> None:
        """Take the store if a type needs it, now or at the start.

        Raises ConfigError if it is another folder's, or has given way to the cluster's store.
        """
        if not is_persisted and without_uuids(agent_type) != agent_type:  # a team's type has no earlier work
            return
        if agent_type in self._types:
            return
        if not (is_started and self.refusal):  # a store that has given way isn't taken for the folder
            await self._admit(agent_type, is_persisted=is_persisted, is_started=is_started)
        has_data = is_started and not self.holds_data and await self._has_data([agent_type])
        lacks_store = is_persisted and not self.is_replaced
        if is_started and self.refusal and (lacks_store or has_data):
            need = "has data in the default store" if has_data else "is persisted"
            raise ConfigError(f"agent type {agent_type!r} {need}, but {self.refusal}")
        self._types.add(agent_type)
        self.holds_data |= has_data
        if is_persisted:
            self.persisted_type = agent_type
        self.on_needed()

    async def _admit(self, agent_type: str, *, is_persisted: bool, is_started: bool) -> None:
        view = self._view
        if view is None or agent_type in view.admitted:
            return
        if not is_started:
            view.unadmitted[agent_type] = is_persisted
        elif refusal := await self._call_unbatched(partial(view.admit, agent_type, is_persisted=is_persisted)):
            raise ConfigError(f"state={self.name!r}: {refusal}")

    async def _has_data(self, agent_types: Sequence[str]) -> bool:
        reads = [read for agent_type in agent_types for read in reads_of_data(f"{agent_type}/")]
        return bool(reads) and any(await self._call_unbatched(self._file.read, reads))

    def expect_data(self, start: str) -> None:
        """Take the store if it has no owner, but has states or messages of agents whose ids begin like this."""
        if self._view is not None:
            self._view.expect_data(start)

    def show_jobs(self, agent_type: str) -> None:
        """Let this process read a type's jobs for as long as the store has no owner."""
        if self._view is not None:
            self._view.show_jobs(agent_type)

    def require_no_other_owner(self) -> None:
        """Raise StateError if this process still uses the store, and it is known to be another's."""
        if self._view is not None and self._view.holder and not self.refusal:
            raise StateError(f"{self.name}: {self._view.refusal}")
