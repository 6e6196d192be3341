"""The default store of the unnamed cluster, which belongs to the first folder that uses it.

A process uses the store once it hosts a persisted type or stores work. Its folder then becomes the *owner*, or else it
is refused. A store of an earlier release has data but no owner. Hosting a type that has work there counts as a use, and
so does deleting data. Any folder may read the jobs of such a store, which takes nothing.

Every other process is a *visitor*, such as a caller or a stateless worker. It sees none of the store's data. But it has
records to share with the processes of its folder: heartbeats, subscriptions and rate limits. Their keys and queues get
a prefix for that folder, which hides them from all others. If the folder becomes the owner, they lose the prefix.

A folder has several paths, and a new one with each deploy. So the store maps each path that it has seen to a *project*,
which is named by the id of its first path.

*Rejected:* a store for each folder, since a deploy into a new folder would silently start empty.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from zmqagents.config import RuntimeConfig
from zmqagents.errors import ConfigError, StateError
from zmqagents.folder import UNNAMED, Folder, is_same
from zmqagents.runtime.durable.hosts.ownership import CLAIM_KEY, owner_in
from zmqagents.runtime.identities import without_uuids
from zmqagents.runtime.schema import (
    ANNOUNCEMENT,
    BACKFILL,
    HEARTBEAT,
    JOURNAL,
    MESSAGE,
    POSITION,
    RATE,
    REMINDER_ROWS,
    SUBSCRIPTIONS,
    TOTAL,
    USAGE,
    USAGE_SCAN,
    backlog_of,
    blocked_queue_of,
    markers_of,
    queue_of,
)
from zmqagents.state.engine import FullError, RejectedError
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.opening import describe_store, open_store
from zmqagents.state.reads import (
    ALL,
    INTERNAL,
    CountQueues,
    GetOutcomes,
    GetRecords,
    ListQueue,
    ListRecords,
    ListRows,
    QueueCount,
    QueueCursor,
    Read,
)
from zmqagents.state.records import ABSENT, StoredRecord, Transaction, Write
from zmqagents.state.sqlite import SqliteStore
from zmqagents.state.store import Row
from zmqagents.state.upgrades import EARLIER_STARTS
from zmqagents.state.urls import DefaultUrl, url_of

_Keyed = TypeVar("_Keyed", StoredRecord, QueueCursor)

_OWNER = f"{INTERNAL}folder"  # the key and queue of a _Place
_PATHS = f"{INTERNAL}path/"  # the queue of the other _Places; with a path's id, the key
_HOSTED = f"{INTERNAL}hosted/"  # a queue; with a type that the folder has hosted, the key
_VISITORS = f"{INTERNAL}visitor/"  # and a project, a slash and a record's own key or queue

_BOOKKEEPING = (INTERNAL, *(kind.prefix for kind in (HEARTBEAT, SUBSCRIPTIONS, ANNOUNCEMENT, RATE, USAGE, USAGE_SCAN)))
"""The records that a visitor may write."""
_INHERITED = (SUBSCRIPTIONS.prefix, ANNOUNCEMENT.prefix, *EARLIER_STARTS)
"""Those that a new visitor copies from a store without an owner, since they may be from its own earlier release."""
_DERIVED = (BACKFILL.prefix, TOTAL.prefix, USAGE_SCAN.prefix)
"""Those that describe the data that a visitor has seen, and so don't hold for the whole store."""


def store_for(config: RuntimeConfig, folder: Folder | None) -> GroupCommit | None:
    """Create a runtime's store, if it has one. Raises what ``open_store`` does."""
    if folder is not None and isinstance(config.state, DefaultUrl):
        return DefaultStore(config.state, folder)
    return None if config.state is None else open_store(config.state)


class DefaultStore(GroupCommit):
    """The default store, as one folder sees it."""

    def __init__(self, url: DefaultUrl, folder: Folder) -> None:
        self._view = _FolderView(url.file, folder)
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
        self._view.expect(*_reads_of_work(start), ListRows(start, "", 1))

    def show_jobs(self, agent_type: str) -> None:
        """Let this process read a type's jobs for as long as the store has no owner."""
        self._view.show_jobs(agent_type)

    def require_no_other_owner(self) -> None:
        """Raise StateError if the store is known to be another's."""
        if self._view.holder:
            raise StateError(f"{self.name}: {self._view.refusal}")


async def refusal_for_commands(store: GroupCommit, folder: Folder) -> str | None:
    """Return why a command in this folder may not use the default store; None if it may. This writes nothing."""
    [record] = await store.get_records([_OWNER])
    if record is None:
        return None
    owner = _Place.of(record)
    places = [_Place.of(record) for record in await store.queued_records(_PATHS, (-1, ""), ALL)]
    if owner.project in _projects_of(folder, places, owner):
        return None
    return (
        f"the default store belongs to the unnamed cluster in {owner.path}. Run the command there, name your cluster"
        f" with --cluster, or pass --state {store.name}"
    )


def _reads_of_work(start: str) -> list[Read]:
    """Return the reads that find any job, reminder or event for the agents whose ids begin like this."""
    return [ListRecords(MESSAGE.of_agents(start), "", 1), ListRows(REMINDER_ROWS + start, "", 1)]


class _Place(NamedTuple):
    """A path that the store has seen, and its project."""

    project: str
    path: str

    @classmethod
    def of(cls, record: StoredRecord) -> _Place:
        project, _, path = os.fsdecode(record.header).partition(" ")
        return cls(project, path)

    def insertion(self, key: str, queue: str) -> Write:
        return Write(key, ABSENT, StoredRecord(key, 1, queue, 0, os.fsencode(f"{self.project} {self.path}"), b""))


def _projects_of(folder: Folder, places: Sequence[_Place], owner: _Place | None) -> set[str]:
    """Return the folder's projects. It has two if it was used apart from the link that leads to it now."""
    projects = {place.project for place in places if place.path in folder.paths}
    if owner is not None and owner.project not in projects:
        # A process without PWD doesn't know the link in which it was started, but the store may.
        paths = (place.path for place in places if place.project == owner.project)
        if any(is_same(Path(path), Path(folder.paths[0])) for path in paths):
            projects.add(owner.project)
    return projects


class _FolderView(SqliteStore):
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
        self._shown = _Shown()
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

    def expect(self, *reads: Read) -> None:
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

    async def admit(self, agent_type: str, *, is_persisted: bool) -> str:
        """Take the store if a type needs it. Return why the type can't be hosted, or else an empty string."""
        if is_persisted and not await self.take():
            return f"agent type {agent_type!r} is persisted, but {self.refusal}"
        self.expect(*_reads_of_work(f"{agent_type}/"))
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
        [record], records = await super()._read([GetRecords([_OWNER]), ListQueue(QueueCursor(_PATHS), ALL)])
        owner = None if record is None else _Place.of(record)
        places = [_Place.of(record) for record in records]
        projects = _projects_of(self._folder, places, owner)
        self._projects = projects or {self._folder.ids[0]}
        self._project = owner.project if owner is not None and owner.project in projects else min(self._projects)

        known = {record.key for record in records}
        paths = {_PATHS + path_id: path for path_id, path in zip(self._folder.ids, self._folder.paths, strict=True)}
        writes = [_Place(self._project, path).insertion(key, _PATHS) for key, path in paths.items() if key not in known]
        if owner is None and not projects:
            for page in await super()._read([ListRecords(prefix, "", ALL) for prefix in _INHERITED]):
                writes += [_Prefix(self._project).write(Write(record.key, None, record)) for record in page]
        return writes

    async def _update(self) -> None:
        """Read whose the store is. A visitor does so with each request, since its folder may have taken it."""
        if self.is_owner:
            return
        [[record, claim]] = await super()._read([GetRecords([_OWNER, CLAIM_KEY])])
        expected, self._expected = self._expected, set()
        if (cluster := owner_in([claim])) not in (None, UNNAMED):
            self.holder = f"cluster {cluster!r}"
        elif record is None:
            self.holder = ""
            if expected and any(await super()._read(list(expected))):
                await self._insert_owner()
        elif (owner := _Place.of(record)).project in self._projects:
            await self._adopt_records()
            self.is_owner = True
        else:
            self.holder = f"the unnamed cluster in {owner.path}"

    async def _insert_owner(self) -> None:
        place = _Place(self._project, self._folder.paths[-1])
        await super()._transact([Transaction([place.insertion(_OWNER, _OWNER)])])  # another folder may be first
        await self._update()

    async def _adopt_records(self) -> None:
        """Move the records that the folder has written as a visitor to their own keys."""
        prefix = _Prefix(self._project)
        [records] = await super()._read([ListRecords(prefix.text, "", ALL)])
        moves = []
        for record in records:
            own = prefix.strip(record)
            copies = [] if own.key.startswith(_DERIVED) else [Write(own.key, None, own)]
            moves.append(Transaction([Write(record.key, record.version, None), *copies]))
        if moves:
            await super()._transact(moves)

    # -- requests ----------------------------------------------------------------------------------------------

    async def _is_visitor(self, *, stores_data: bool) -> bool:
        """Return whether a request is a visitor's. Raises RejectedError if it would store data in another's store."""
        await self._update()
        if stores_data and not await self.take():
            raise RejectedError(self.refusal)
        return not self.is_owner

    async def _read(self, reads: Sequence[Read]) -> list[Any]:
        if not self.is_owner:
            prefix = _Prefix(self._project, self._shown)
            results = await super()._read([prefix.read(read) for read in reads])
            if await self._is_visitor(stores_data=False):  # afterwards, since an adoption may have moved the records
                if self.holder and prefix.shown.queues:  # another folder has taken the store, and may have added jobs
                    self._shown = _Shown()
                    return await self._read(reads)
                return [[prefix.strip_item(item) for item in result] for result in results]
        return await super()._read(reads)

    async def _transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        if not self.is_owner and await self._is_visitor(stores_data=any(map(self._changes_data, transactions))):
            prefix = _Prefix(self._project)
            transactions = [Transaction([prefix.write(write) for write in writes]) for writes, _ in transactions]
        return await super()._transact(transactions)

    async def _claim(self, keys: Sequence[str]) -> list[Row]:
        # An activation holds its row. Any other claim precedes a deletion, and a visitor has no row to delete.
        if not self.is_owner and await self._is_visitor(stores_data=not self._held.isdisjoint(keys)):
            return [Row(key, 1, None) for key in keys]
        return await super()._claim(keys)

    async def forget(self, keys: Sequence[str]) -> None:
        """Delete rows with their outcomes and chunks. A visitor has none."""
        if not await self._is_visitor(stores_data=False):
            await super().forget(keys)

    async def purge_outcomes(self, limit: int) -> int:
        """Delete up to ``limit`` expired outcomes, and return how many. A visitor has none."""
        return await super().purge_outcomes(limit) if self.is_owner else 0

    def _changes_data(self, transaction: Transaction) -> bool:
        writes, changes = transaction
        has_state = any(change.value or change.outcomes for change in changes)
        has_work = any(write.record is not None and not write.key.startswith(_BOOKKEEPING) for write in writes)
        return has_state or has_work or any(write.key in self._shown for write in writes)


@dataclass(frozen=True, slots=True)
class _Shown:
    """The keys and queues of the store's data that a visitor may read."""

    prefixes: tuple[str, ...] = ()
    queues: frozenset[str] = frozenset()

    def with_jobs_of(self, agent_type: str) -> _Shown:
        start = f"{agent_type}/"
        prefixes = (*(kind.of_agents(start) for kind in (MESSAGE, POSITION, JOURNAL)), backlog_of(start))
        queues = {queue_of(agent_type), blocked_queue_of(agent_type), markers_of(agent_type)}
        return _Shown(self.prefixes + prefixes, self.queues | queues)

    def __contains__(self, name: str) -> bool:
        return name in self.queues or name.startswith(self.prefixes)


class _Prefix:
    """Translates a visitor's keys and queues to the stored ones, and back."""

    def __init__(self, project: str, shown: _Shown | None = None) -> None:
        self.text = f"{_VISITORS}{project}/"
        self.shown = shown or _Shown()

    def write(self, write: Write) -> Write:
        key, expected, record = write
        if record is not None:
            record = record._replace(key=self.text + key, queue=self.text + record.queue)
        return Write(self.text + key, expected, record)

    def read(self, read: Read) -> Read:
        match read:
            case GetRecords(keys):
                return GetRecords([key if key in self.shown else self.text + key for key in keys])
            case GetOutcomes(asked):
                return GetOutcomes([(self.text + key, message_id) for key, message_id in asked])
            case ListRecords(prefix) if prefix in self.shown:
                return read
            case ListRecords() | ListRows():
                return read._replace(prefix=self.text + read.prefix, after=read.after and self.text + read.after)
            case ListQueue(cursor, limit):
                return ListQueue(self._cursor(cursor), limit)
            case CountQueues(cursors):
                return read._replace(cursors=[self._cursor(cursor) for cursor in cursors])

    def _cursor(self, cursor: QueueCursor) -> QueueCursor:
        if cursor.queue in self.shown:
            return cursor
        return QueueCursor(self.text + cursor.queue, cursor.due_ms, self.text + cursor.key)

    def strip(self, stored: _Keyed) -> _Keyed:
        return stored._replace(key=stored.key.removeprefix(self.text), queue=stored.queue.removeprefix(self.text))

    def strip_item(self, item: object) -> object:
        """Translate one item of a read's result."""
        if isinstance(item, StoredRecord):
            return self.strip(item)
        if isinstance(item, QueueCount) and item.rest is not None:
            return item._replace(rest=self.strip(item.rest))
        return item
