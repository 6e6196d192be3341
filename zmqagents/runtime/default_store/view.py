"""The default store's engine, which decides whether a folder owns the store or only visits it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from zmqagents.errors import ConfigError
from zmqagents.folder import UNNAMED, Folder
from zmqagents.runtime.default_store.contents import reads_of_data, reads_of_work, stores_data
from zmqagents.runtime.default_store.places import OWNER, PATHS, Place, projects_of
from zmqagents.runtime.default_store.visitors import Prefix, Shown
from zmqagents.runtime.durable.hosts.ownership import CLAIM_KEY, owner_in
from zmqagents.runtime.schema import (
    ANNOUNCEMENT,
    BACKFILL,
    REMINDER_ROWS,
    SUBSCRIPTIONS,
    TOTAL,
    USAGE_SCAN,
    blocked_queue_of,
    markers_of,
    queue_of,
)
from zmqagents.state.engine import FullError, RejectedError
from zmqagents.state.loans import Loan
from zmqagents.state.reads import ALL, INTERNAL, GetRecords, ListQueue, ListRecords, ListRows, QueueCursor, Read
from zmqagents.state.records import StoredRecord, Transaction, Write
from zmqagents.state.sqlite import SqliteStore
from zmqagents.state.store import Row
from zmqagents.state.upgrades import EARLIER_STARTS
from zmqagents.state.urls import url_of

_HOSTED = f"{INTERNAL}hosted/"  # a queue; with a type that the folder has hosted, the key

_INHERITED = (SUBSCRIPTIONS.prefix, ANNOUNCEMENT.prefix, *EARLIER_STARTS)
"""Those that a new visitor copies from a store without an owner, since they may be from its own earlier release."""
_DERIVED = (BACKFILL.prefix, TOTAL.prefix, USAGE_SCAN.prefix)
"""Those that describe the data that a visitor has seen, and so don't hold for the whole store."""


class FolderView(SqliteStore):
    """The whole file for its owner, and only their own records for visitors."""

    def __init__(self, file: Path, folder: Folder) -> None:
        super().__init__(file)
        self._folder = folder
        self.unadmitted: dict[str, bool] = {}
        """The types that were registered before the start, and whether each is persisted."""
        self.admitted: set[str] = set()
        self.is_owner = False
        self.holder = ""
        """A description of whose the store is, if it is somebody else's."""
        self._project = ""
        self._projects: set[str] = set()
        self._expected: set[Read] = set()
        self._shown = Shown()
        self._identity_suffix: str | None = None

    async def open(self) -> str:
        """Open the file, and find out whose it is. Raises ConfigError if a registered type can't have it."""
        identity = await super().open()
        if not self.is_owner:
            await self._enter()
        await self._update()
        for agent_type, is_persisted in list(self.unadmitted.items()):
            if refusal := await self.admit(agent_type, is_persisted=is_persisted):
                raise ConfigError(refusal)
            del self.unadmitted[agent_type]
        # A seed may join this process to the owner's, which must not leave their stored work to it.
        if self._identity_suffix is None:
            self._identity_suffix = f"-{self._project}" if self.holder else ""
        return identity + self._identity_suffix

    def expect_data(self, start: str) -> None:
        """Take the store with the next request, if it has no owner, but data of agents whose ids begin like this."""
        self._expect(*reads_of_data(start))

    def _expect(self, *reads: Read) -> None:
        """Take the store with the next request, if it has no owner and one of these reads finds anything."""
        if not self.is_owner and not self.holder:
            self._expected.update(reads)

    def show_jobs(self, agent_type: str) -> None:
        """Show a visitor the jobs of a type, unless the store has an owner."""
        if not self.is_owner and not self.holder and queue_of(agent_type) not in self._shown.queues:
            self._shown = self._shown.with_jobs_of(agent_type)

    async def take(self) -> bool:
        """Make the folder the owner unless the store has one, and return whether it is the owner."""
        await self._update()
        if not self.is_owner and not self.holder:
            await self._insert_owner()
        return self.is_owner

    async def lend(self) -> Loan | None:
        """Take the store, since a borrower sees all of it, and lend it. None if it is another folder's."""
        return await super().lend() if await self.take() else None

    async def admit(self, agent_type: str, *, is_persisted: bool) -> str:
        """Take the store if a type needs it. Return why the type can't be hosted, or else an empty string."""
        if is_persisted and not await self.take():
            return f"agent type {agent_type!r} is persisted, but {self.refusal}"
        self._expect(*reads_of_work(f"{agent_type}/"))
        await self._update()
        if self.holder and await self._has_stranded_work(agent_type):
            return f"agent type {agent_type!r} has unfinished work that nobody else runs, but {self.refusal}"
        hosted = StoredRecord(_HOSTED + agent_type, 1, _HOSTED, 0, b"")
        with suppress(FullError):  # a full store must not prevent a start
            if await self._read([GetRecords([hosted.key])]) == [[None]]:
                await self._transact([Transaction([Write(hosted.key, None, hosted)])])
        self.admitted.add(agent_type)
        return ""

    async def _has_stranded_work(self, agent_type: str) -> bool:
        """Return whether work waits for a type that the owner has never hosted: two projects have shared the store."""
        queues = queue_of(agent_type), blocked_queue_of(agent_type), markers_of(agent_type)
        (hosted, claim), *work = await super()._read(
            [
                GetRecords([_HOSTED + agent_type, CLAIM_KEY]),
                ListRows(f"{REMINDER_ROWS}{agent_type}/", "", 1),
                *(ListQueue(QueueCursor(queue), 1) for queue in queues),
            ]
        )
        # A named cluster doesn't record its types here.
        return hosted is None and owner_in([claim]) in (None, UNNAMED) and any(work)

    @property
    def refusal(self) -> str:
        """Why nothing can be stored."""
        return (
            f"this default store belongs to {self.holder}. Give the project in {self._folder.paths[0]} a store of its"
            ' own by naming its cluster: set ZMQAGENTS_CLUSTER=NAME, or pass cluster="NAME". If it has data in this'
            " store, first stop all processes and copy the file to NAME.db. If it is the same project, as after a move,"
            f" keep its data with ZMQAGENTS_STATE={url_of(self._path)}"
        )

    # -- whose it is -------------------------------------------------------------------------------------------

    async def _enter(self) -> None:
        """Find the folder's project, and record those of its paths that are new."""
        with suppress(FullError):  # a full store must not prevent a start
            while writes := await self._find_project():  # another process may record one of them first
                await super()._transact([Transaction(writes)])

    async def _find_project(self) -> list[Write]:
        """Set the folder's project, and return the writes that record it."""
        [record], records = await super()._read([GetRecords([OWNER]), ListQueue(QueueCursor(PATHS), ALL)])
        owner = None if record is None else Place.of(record)
        places = [Place.of(record) for record in records]
        projects = projects_of(self._folder, places, owner)
        self._projects = projects or {self._folder.ids[0]}
        self._project = owner.project if owner is not None and owner.project in projects else min(self._projects)

        known = {record.key for record in records}
        paths = {PATHS + path_id: path for path_id, path in zip(self._folder.ids, self._folder.paths, strict=True)}
        writes = [Place(self._project, path).insertion(key, PATHS) for key, path in paths.items() if key not in known]
        if owner is None and not projects:
            for page in await super()._read([ListRecords(prefix, "", ALL) for prefix in _INHERITED]):
                writes += [Prefix(self._project).write(Write(record.key, None, record)) for record in page]
        return writes

    async def _update(self) -> None:
        """Read whose the store is. A visitor does so with each request, since its folder may have taken it."""
        if self.is_owner:
            return
        [[record, claim]] = await super()._read([GetRecords([OWNER, CLAIM_KEY])])
        expected, self._expected = self._expected, set()
        if (cluster := owner_in([claim])) not in (None, UNNAMED):
            self.holder = f"cluster {cluster!r}"
        elif record is None:
            self.holder = ""
            if expected and any(await super()._read(list(expected))):
                await self._insert_owner()
        elif (owner := Place.of(record)).project in self._projects:
            await self._adopt_records()
            self.is_owner = True
        else:
            self.holder = f"the unnamed cluster in {owner.path}"

    async def _insert_owner(self) -> None:
        place = Place(self._project, self._folder.paths[-1])
        await super()._transact([Transaction([place.insertion(OWNER, OWNER)])])  # another folder may be first
        await self._update()

    async def _adopt_records(self) -> None:
        """Move the records that the folder has written as a visitor to their own keys."""
        prefix = Prefix(self._project)
        [records] = await super()._read([ListRecords(prefix.text, "", ALL)])
        moves = []
        for record in records:
            own = prefix.strip(record)
            copies = [] if own.key.startswith(_DERIVED) else [Write(own.key, None, own)]
            moves.append(Transaction([Write(record.key, record.version, None), *copies]))
        if moves:
            await super()._transact(moves)

    # -- requests ----------------------------------------------------------------------------------------------

    async def _is_visitor(self, *, is_data: bool) -> bool:
        """Return whether a request is a visitor's. Raises RejectedError if it would store data in another's store."""
        await self._update()
        if is_data and not await self.take():
            raise RejectedError(self.refusal)
        return not self.is_owner

    async def _read(self, reads: Sequence[Read]) -> list[Any]:
        if not self.is_owner:
            prefix = Prefix(self._project, self._shown)
            results = await super()._read([prefix.read(read) for read in reads])
            if await self._is_visitor(is_data=False):  # afterwards, since an adoption may have moved the records
                if self.holder and prefix.shown.queues:  # another folder has taken the store, and may have added jobs
                    self._shown = Shown()
                    return await self._read(reads)
                return [[prefix.strip_item(item) for item in result] for result in results]
        return await super()._read(reads)

    async def _transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        if not self.is_owner and await self._is_visitor(is_data=any(map(self._changes_data, transactions))):
            prefix = Prefix(self._project)
            transactions = [Transaction([prefix.write(write) for write in writes]) for writes, _ in transactions]
        return await super()._transact(transactions)

    async def _claim(self, keys: Sequence[str]) -> list[Row]:
        # An activation holds its row. Any other claim precedes a deletion, and a visitor has no row to delete.
        if not self.is_owner and await self._is_visitor(is_data=not self._held.isdisjoint(keys)):
            return [Row(key, 1, None) for key in keys]
        return await super()._claim(keys)

    async def forget(self, keys: Sequence[str]) -> None:
        """Delete rows with their outcomes and chunks. A visitor has none."""
        if not await self._is_visitor(is_data=False):
            await super().forget(keys)

    async def purge_outcomes(self, limit: int) -> int:
        """Delete up to ``limit`` expired outcomes, and return how many. A visitor has none."""
        return await super().purge_outcomes(limit) if self.is_owner else 0

    def _changes_data(self, transaction: Transaction) -> bool:
        return stores_data(transaction) or any(write.key in self._shown for write in transaction.writes)
