"""What a runtime calls on its default store, and why it may have none."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, override

from zmqagents._text import without_uuids
from zmqagents.config import RuntimeConfig, default_file
from zmqagents.errors import ConfigError, StateError
from zmqagents.folder import Folder
from zmqagents.runtime.default_store.contents import reads_of_data, stores_data
from zmqagents.runtime.lending.borrower import BorrowedStore
from zmqagents.runtime.lending.store_node import NodeSettings
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.loans import Loan
from zmqagents.state.opening import describe_store, open_store
from zmqagents.state.reads import INTERNAL
from zmqagents.state.records import StoredRecord, Transaction, Write
from zmqagents.state.urls import DefaultUrl, default_url, is_borrowed, url_of
from zmqagents.transport.base import Transport

_BORROWING = f"{INTERNAL}borrowing/"  # a queue; with a persisted type that has used a borrowed store, the key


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
        self._url = url
        self._types: dict[str, bool] = {}
        """The registered types that may have data from an earlier run, and whether each is persisted."""
        self._borrowing_type = ""
        """One of the persisted types whose states an earlier run has kept in a borrowed store."""
        self.holds_data = False
        """Whether it has data of this process's types, or any that this process has written."""
        self.refusal = ""
        """Why this process has given it up for the cluster's store, until its next start with it."""
        self._is_replaced = False
        """Whether this process borrows that store, and so may host persisted types."""
        self.on_needed: Callable[[], None] = lambda: None
        """A callback for when ``is_needed`` may have become true."""

    @property
    def _persisted_types(self) -> list[str]:
        return [agent_type for agent_type, is_persisted in self._types.items() if is_persisted]

    @property
    def persisted_type(self) -> str:
        """One of the persisted types that this process hosts, if it has any."""
        return next(iter(self._persisted_types), "")

    @property
    def is_needed(self) -> bool:
        """Whether this process would lose something by giving it up."""
        return self.holds_data or bool(self.persisted_type and not self._borrowing_type)

    @override
    async def start(self, cluster: str) -> str:
        identity = await super().start(cluster)
        self.refusal = ""
        has_data = await self._has_data(sorted(self._types))
        self.holds_data |= has_data
        self._borrowing_type = await self._first_borrowing(self._persisted_types)
        return identity

    async def replace(self, refusal: str) -> None:
        """Give way to a borrowed store, and remember that the persisted types have their states there."""
        self.refusal = refusal
        self._is_replaced = True
        await self._note_borrowing(self._persisted_types)

    def require_states_here(self) -> None:
        """Raise ConfigError if a type would start empty, only because its lender has yet to start."""
        if self._borrowing_type and not self.holds_data:
            raise self._lender_missing(self._borrowing_type)

    def _lender_missing(self, agent_type: str) -> ConfigError:
        return ConfigError(
            f"agent type {agent_type!r} has its states in the store of another member, which isn't running. Set"
            f" ZMQAGENTS_STATE=cluster to wait for it, or ZMQAGENTS_STATE={self._url} to start empty"
        )

    async def _note_borrowing(self, agent_types: Sequence[str]) -> None:
        records = (StoredRecord(_BORROWING + agent_type, 1, _BORROWING, 0, b"") for agent_type in agent_types)
        await self.transact([Transaction([Write(record.key, None, record)]) for record in records])

    async def _first_borrowing(self, agent_types: Sequence[str]) -> str:
        records = await self.get_records([_BORROWING + agent_type for agent_type in agent_types])
        return next((record.key.removeprefix(_BORROWING) for record in records if record is not None), "")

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
        if is_started:
            await self._check_late_type(agent_type, is_persisted=is_persisted)
        self._types[agent_type] = is_persisted
        self.on_needed()

    async def _check_late_type(self, agent_type: str, *, is_persisted: bool) -> None:
        """Do for a type that is registered after the start what the start has done for the others."""
        if self.holds_data and not self.refusal:
            return
        has_borrowed = is_persisted and bool(await self._first_borrowing([agent_type]))
        has_data = await self._has_data([agent_type])
        if self.refusal and (has_data or (is_persisted and not self._is_replaced)):
            need = "has data in the default store" if has_data else "is persisted"
            raise ConfigError(f"agent type {agent_type!r} {need}, but {self.refusal}")
        if self._is_replaced:
            await self._note_borrowing([agent_type] if is_persisted else [])
        elif has_borrowed and not has_data:
            raise self._lender_missing(agent_type)
        self.holds_data |= has_data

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
