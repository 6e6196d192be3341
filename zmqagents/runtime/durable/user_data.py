"""Finds and deletes what a user owns. Every function raises StoreError if the store fails.

The keys of a user's agents have her prefix, and *links* lead to her messages at other agents; see ``schema.LINKS``.
While ``has_all_links`` is false, all messages are scanned instead.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress

from zmqagents.errors import StoreError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.context import user_prefix
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.hosts.backfill import has_all_links
from zmqagents.runtime.durable.retention import (
    BODIES_PAGE,
    delete_marker,
    delete_owned,
    delete_pins,
    delete_prefix,
    deletion_of,
    records_under,
    targets_of,
    with_bodies,
)
from zmqagents.runtime.durable.store.journal_records import read_all_entries
from zmqagents.runtime.durable.store.reminder_rows import ReminderRows
from zmqagents.runtime.durable.store.storage import (
    PAGE,
    MessageStore,
    by_prefix,
    link_writes,
    message_of,
    subjects_of,
)
from zmqagents.runtime.schema import (
    LINKS,
    MARKER,
    MESSAGE,
    NOTICE,
    PIN_LINKS,
    QUOTA_RECORD,
    REMINDER_ROWS,
    AgentInKey,
    approval_prefix_of,
    journal_of,
    owned_by_agents,
    pin_links_of,
    position_of,
)
from zmqagents.state.damage import DamagedRecordError
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import RecordStore, StoredRecord, Transaction
from zmqagents.state.store import Row

MAX_PASSES = 16  # each finds what handlers have written during the previous one, and another generation of children
_LAST_CHAR = chr(0x10FFFF)


async def _keys_with[KeyedT: (Row, StoredRecord)](
    read: Callable[[str, str, int], Awaitable[list[KeyedT]]], start: str, prefix: str, size: int, *, slashes: int = 1
) -> AsyncIterator[str]:
    """Yield the keys ``START TYPE/KEY`` whose ``KEY`` has a user's prefix. ``slashes`` is the number before ``KEY``."""
    after = ""
    while first := await read(start, after, 1):
        *groups, _ = first[0].key.removeprefix(start).split("/", slashes)
        group = start + "".join(f"{name}/" for name in groups)
        after = first[0].key
        if len(groups) == slashes:  # an import can write any key
            async for page in by_prefix(read, group + prefix, size):
                for item in page:
                    yield item.key
            # Skip to the next agent type, so that at most one key of other users is read per type.
            after = max(after, group + _LAST_CHAR)


async def rows_of_user(store: GroupCommit, user_id: str, start: str = "") -> list[str]:
    """Return the keys of the user's rows under the prefix ``start``, as ``TYPE/KEY``."""
    keys = _keys_with(store.raw_rows, start, user_prefix(user_id), BODIES_PAGE)
    return [key.removeprefix(start) async for key in keys]


async def keys_of_user(store: RecordStore, user_id: str) -> list[str] | None:
    """Return the keys of the messages that may be the user's, or None if only a scan of all messages finds them."""
    if not await has_all_links(store):
        return None
    prefix = user_prefix(user_id)
    own = {key async for key in _keys_with(store.list_records, MESSAGE.prefix, prefix, PAGE)}
    return sorted(own | targets_of(await records_under(store, QUOTA_RECORD.of_agents(LINKS + prefix))))


class UserDeletion:
    """Deletes a user's agents, and the user's jobs, stored events and reports at other agents.

    An agent belongs to the user if its key has the user's prefix. ``subjects_of`` says which messages do, and so do
    their descendants.

    Args:
        store: The store to delete from.
        user_id: The id of the user whose data is deleted.
        on_deleted: Called with the deleted messages. It must return only once their running handlers are cancelled.
        drop: Removes an agent's instance from the memory of its host. None if the caller can't reach the hosts.
    """

    def __init__(
        self,
        store: GroupCommit,
        user_id: str,
        on_deleted: Callable[[list[DurableMessage]], Awaitable[None]],
        drop: Callable[[AgentKey], Awaitable[None]] | None = None,
    ) -> None:
        self._store = store
        self._records = MessageStore(store) if store.has_records else None
        self._user_id = user_id
        self._prefix = user_prefix(user_id)
        self._on_deleted = on_deleted
        self._drop = drop
        self._agents: set[AgentKey] = set()
        self._messages: set[str] = set()
        """The keys of the deleted messages that the user had sent to shared agents or other users' agents."""
        self._children: set[str] = set()
        """The jobs that their journals have named. One that was being submitted is found by the next pass."""
        self._by_parent: dict[str, set[str]] | None = None
        """The keys of all jobs' children, once a scan was needed."""

    async def run(self) -> int:
        """Delete until nothing more is found. Return the number of agents, plus messages sent to other agents."""
        for _ in range(MAX_PASSES):
            found = await self._delete_reminder_rows()  # first: a row that migrates meanwhile becomes a record
            if self._records is not None:
                found += await self._delete_messages(self._records)
            found += await self._delete_agents()
            if self._records is not None:
                found += await self._delete_references(self._records)
            if not found:
                return len(self._agents) + len(self._messages)
        raise StoreError("the user's data is still being written: end the user's requests, and try again")

    def _is_own(self, agent: AgentKey | None) -> bool:
        return agent is not None and agent.partition("/")[2].startswith(self._prefix)

    def _is_own_message(self, key: str) -> bool:
        return key in self._messages or self._is_own(MESSAGE.agent_in(key))

    async def _delete_agents(self) -> int:
        store = self._store
        agents = set(await rows_of_user(store, self._user_id))
        agents |= {key.partition("\x1f")[0] for key in await rows_of_user(store, self._user_id, REMINDER_ROWS)}
        for kind in owned_by_agents() if self._records is not None else ():
            slashes = 2 if kind.agent_in_key is AgentInKey.COUNTED else 1
            keys = _keys_with(store.list_records, kind.prefix, self._prefix, PAGE, slashes=slashes)
            agents.update(filter(self._is_own, [kind.agent_in(key) async for key in keys]))
        agents = {agent for agent in agents if not agent.startswith((LINKS, PIN_LINKS))}  # they go after their targets
        # Together, since `on_deleted` may wait for the hosts' next sweep.
        deleted: list[DurableMessage] = []

        async def collect(messages: list[DurableMessage]) -> None:
            deleted.extend(messages)

        for agent in agents:
            await delete_owned(self._store, self._records, agent, collect)
        await self._on_deleted(deleted)
        for agent in agents:
            if self._drop is not None:
                await self._drop(agent)
            await self._store.forget([agent])
        self._agents |= agents
        return len(agents)

    async def _delete_reminder_rows(self) -> int:
        """Delete and count the user's reports that are stored as rows, as after an import. Rows have no links."""
        rows = ReminderRows(self._store)
        keys = [
            reminder.key
            async for page in rows.with_row_prefix(REMINDER_ROWS)
            for reminder in page
            if not self._is_own(reminder.agent) and self._is_users(reminder)
        ]
        await rows.delete(keys)
        self._messages.update(keys)
        return len(keys)

    async def _delete_messages(self, records: MessageStore) -> int:
        """Delete and count the user's messages at other agents, and delete the links to all the user's messages."""
        store = self._store
        # Listed first: a link that is written later may lead to a message that this pass misses.
        links = await records_under(store, QUOTA_RECORD.of_agents(LINKS + self._prefix))
        deleted: list[DurableMessage] = []
        if (keys := await keys_of_user(store, self._user_id)) is not None:
            deleted += await self._delete_among(records, sorted({*keys, *self._children}))
        else:
            async for page in by_prefix(store.list_records, MESSAGE.prefix):
                deleted += await self._delete_among(records, [record.key for record in page])
        await store.transact([Transaction([deletion_of(link)]) for link in links])
        await self._on_deleted(deleted)
        return len(deleted)

    async def _delete_among(self, records: MessageStore, keys: list[str]) -> list[DurableMessage]:
        deleted: list[DurableMessage] = []
        async for record in with_bodies(self._store, keys):
            if (message := message_of(record)) is None:
                continue
            links = [link.key for link in link_writes(message)]
            if self._is_own(message.agent):  # it goes with its agent, which another subject's link would still name
                await records.delete(links)
            elif self._is_users(message):
                self._messages.add(message.key)
                # A child that has no user has no link. It goes first, so that a repeat finds it through its parent.
                children = await self._children_of(message)
                self._children.update(children)
                deleted += await self._delete_among(records, children)
                # The journal goes first, so that a repeat finds its job, and again for what an attempt has added.
                await delete_prefix(records, journal_of(message.key))
                await delete_prefix(records, approval_prefix_of(message.key))
                await records.delete([message.key, position_of(message.agent, message.created_us, message.id), *links])
                await delete_prefix(records, journal_of(message.key))
                await delete_prefix(records, approval_prefix_of(message.key))
                deleted.append(message.header())
        return deleted

    async def _children_of(self, job: DurableMessage) -> list[str]:
        """Return the keys of the job's children, and of some jobs that it has only awaited."""
        is_retried = job.kind is Kind.JOB and job.planned_ms > 0  # which may have removed a child from its journal
        children = (await self._scan_for_children()).get(job.key, set()) if is_retried else set()
        with suppress(DamagedRecordError):  # a damaged journal must not prevent the deletion
            entries, _ = await read_all_entries(self._store, job)
            children |= {entry.path[0][0] for entry, _ in entries if entry.kind == "job"}
        return sorted(children - self._messages)

    async def _scan_for_children(self) -> dict[str, set[str]]:
        if self._by_parent is None:
            self._by_parent = {}
            async for page in by_prefix(self._store.list_records, MESSAGE.prefix):
                async for record in with_bodies(self._store, [listed.key for listed in page]):
                    if (message := message_of(record)) is not None and message.parent is not None:
                        self._by_parent.setdefault(message.parent.key, set()).add(message.key)
        return self._by_parent

    def _is_users(self, message: DurableMessage) -> bool:
        is_child = message.parent is not None and message.parent.key in self._messages
        return is_child or any(subject.startswith(self._prefix) for subject in subjects_of(message))

    async def _delete_references(self, records: MessageStore) -> int:
        """Delete and count the pins, notices and backlog markers of the user's agents and jobs."""
        links = [QUOTA_RECORD.of_agents(PIN_LINKS + self._prefix), *map(pin_links_of, sorted(self._messages))]
        count = await delete_pins(self._store, links, self._is_own_message)
        # There are few notices, since they last for seconds.
        async for page in by_prefix(self._store.list_records, NOTICE.prefix):
            notices = [record.key for record in page if self._is_own_message(record.key.removeprefix(NOTICE.prefix))]
            await records.delete(notices)
            count += len(notices)
        markers = [key async for key in _keys_with(self._store.list_records, MARKER.prefix, self._prefix, PAGE)]
        async for marker in with_bodies(self._store, markers):
            await delete_marker(records, marker)
            count += 1
        return count
