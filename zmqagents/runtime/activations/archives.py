"""The records of *archives*, which hold a conversation's old turns; see ``conversations/history/archive.py``.

A key is ``archives_of(agent)``, the archive's random id, a slash and a name. The conversation's state has that id.

An archive is orphaned if another state is loaded, if the row is deleted with SQL, or if release 0.13.0 expires or
resets the conversation. So each has a *head*, which is due once a day, and makes the purge look for that id.

Every coroutine raises StoreError if the store fails.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import batched

from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.schema import ARCHIVE_HEADS, ARCHIVED, RECEIPT, archives_of
from zmqagents.state.chunks import digest_of, digests_in
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import RecordStore, StoredRecord, Transaction, Write
from zmqagents.state.store import read_value

CHECK_MS = 86_400_000
SECOND_CHECK_MS = 3_600_000  # an import may write a head before its state, and an application may load its state again
PAGE = 1_024  # keys
_HEAD = "~"  # sorts last, so that the purge still finds an archive whose deletion was interrupted
_ORPHANED = b"orphaned"


def archive_writes(agent: AgentKey, bodies: Mapping[str, bytes | None], now_ms: int) -> list[Write]:
    """Return the writes that set records, or delete those without a body. A name begins with its archive's id."""
    prefix = archives_of(agent)
    writes = [Write(prefix + name, None, None) for name, body in bodies.items() if body is None]
    kept = {name: body for name, body in bodies.items() if body is not None}
    records = [StoredRecord(prefix + name, 1, ARCHIVED.name, 0, b"", body) for name, body in kept.items()]
    # Not only for a new archive: the state may have been loaded from elsewhere, without its records.
    heads = {f"{prefix}{name.partition('/')[0]}/{_HEAD}" for name in kept}
    records += [StoredRecord(key, 1, ARCHIVE_HEADS.name, now_ms + CHECK_MS, b"", b"") for key in heads]
    return writes + [Write(record.key, None, record) for record in records]


async def read_archive(store: RecordStore, agent: AgentKey, names: Sequence[str]) -> list[bytes | None]:
    """Return the bodies of the records with these names; None for a missing one."""
    records = await store.get_records([archives_of(agent) + name for name in names])
    return [None if record is None else record.body for record in records]


async def keys_under(store: RecordStore, prefix: str) -> list[str]:
    """Return the keys of the records with this prefix, in order."""
    keys: list[str] = []
    while page := await store.list_records(prefix, keys[-1] if keys else "", PAGE):
        keys += [record.key for record in page]
    return keys


async def delete_in_pages(store: RecordStore, keys: Sequence[str]) -> None:
    """Delete records in order, and let other commits run in between."""
    for page in batched(keys, PAGE, strict=False):
        await store.transact([Transaction([Write(key, None, None) for key in page])])


async def check_archives(store: RecordStore, heads: list[StoredRecord], now_ms: int) -> list[Write]:
    """Delete the archives that are found orphaned for the second time. Returns the writes that postpone the others."""
    assert isinstance(store, GroupCommit)  # noqa: S101 - every store of a runtime is one
    writes = []
    for head in heads:
        finding = await _finding(store, head)
        if finding == head.header == _ORPHANED:
            await delete_in_pages(store, await keys_under(store, head.key.removesuffix(_HEAD)))
        else:
            due_ms = now_ms + (SECOND_CHECK_MS if finding == _ORPHANED else CHECK_MS)
            writes.append(Write(head.key, head.version, head._replace(due_ms=due_ms, header=finding)))
    return writes


async def _finding(store: GroupCommit, head: StoredRecord) -> bytes:
    """Return ``_ORPHANED``, or else a digest of the row, which saves the next check from reading an unchanged state."""
    agent = RECEIPT.agent_in(head.key)
    rows = await store.raw_rows(agent, "", 1)
    digest = digest_of(next((row.value or b"" for row in rows if row.key == agent), b""))
    if digest == head.header:
        return digest
    archive_id = head.key.removeprefix(archives_of(agent)).partition("/")[0]
    state = await read_value(store, agent)
    is_damaged = bool(digests_in(state))  # it lacks a chunk, and may yet be repaired
    return digest if is_damaged or archive_id.encode() in state else _ORPHANED
