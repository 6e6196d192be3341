"""States in Redis, or in a compatible server. Each request is one script, which Redis runs atomically.

All keys have one hash tag, so a cluster stores them on one node. Outcomes are in a hash for each agent and period of
time, which Redis deletes after the next period.

A server that can lose confirmed writes is refused: at the first connection of a runtime or an import, and at the first
write of any other command, so that reading always works. A process that has accepted one primary accepts its
successors, since a promoted replica has no replica of its own at first.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import batched
from typing import Any, NamedTuple

import msgpack
from redis import exceptions

from zmqagents._logging import Log
from zmqagents._platform import environment
from zmqagents._platform.forking import close_in_children
from zmqagents.errors import StoreError
from zmqagents.state import redis_scripts as scripts
from zmqagents.state.addresses import NameServerError
from zmqagents.state.chunked_rows import chunk_prefix
from zmqagents.state.confirmed import ConfirmedRow
from zmqagents.state.engine import NO_STORE, FullError, GoneError, RejectedError, needs_space
from zmqagents.state.reads import (
    CountQueues,
    GetOutcomes,
    GetRecords,
    ListQueue,
    ListRecords,
    ListRows,
    OutcomePage,
    QueueCount,
    Read,
    StoredOutcome,
    key_range,
)
from zmqagents.state.records import MAX_NUMBER, StoredRecord, Transaction
from zmqagents.state.redis_durability import parse_info, refusal_of
from zmqagents.state.redis_scripts import SHARED_KEYS, TAG
from zmqagents.state.redis_sentinel import Address, FailoverInProgressError, ReplicaWatch
from zmqagents.state.redis_topology import Topology
from zmqagents.state.server import FORGOTTEN, RequestOrdinal, ServerEngine, UnavailableError, WritesLostError, within
from zmqagents.state.store import OUTCOMES_KEPT_S, Row, check_layout

logger = Log()

# Migrations: each creates its layout from the previous one. The hash TAG holds the current number.
LAYOUTS = ("redis.call('HSET', KEYS[1], 'identity', ARGV[2])",)

_CONNECT_S = 1.5  # when there are other servers to try
_SINGLE_SERVER_CONNECT_S = 4.0  # when there are none, though the name may soon resolve to another
_REPLICAS_MS = 1_500  # one wait for acknowledgements; it is repeated as for any unavailable server
_FAILURES = (exceptions.RedisError, exceptions.RedisClusterException, OSError)
_REDIRECTS = (exceptions.AskError, exceptions.TryAgainError, exceptions.ClusterDownError)  # MOVED is an AskError
_HEAD = re.compile(rb"(\d+) ([^\0]*)\0(\d+) (.*)", re.DOTALL)
_DUE_DIGITS = 16
_DELETION = (False,) * 4  # in place of a record's version, place, header and body


class _OutcomeCursor(NamedTuple):
    """Where a listing of outcomes continues."""

    last_key: str
    """The last row that was listed."""
    hashes: list[tuple[str, int]]
    """The key and period of each hash of the listed rows that is still to be scanned."""
    position: bytes
    """HSCAN's cursor in the first of them."""


class RedisStore(ServerEngine):
    """The database that a Redis URL names. Raises ValueError for an invalid one. ``name`` is for the log."""

    def __init__(self, url: str, name: str) -> None:
        super().__init__(name)
        self._topology = Topology(url)
        self._connection: Any = None
        self._watch: ReplicaWatch | None = None
        """The failover watch, while sentinels have named the server and this user may read its ``ROLE``."""
        self._is_accepted = False
        """Whether a primary has passed the check for data loss."""
        self._refusal = ""
        """Why the server has not."""

    async def register(self, cluster: str | None) -> None:
        """Check the user's permissions, and record the start."""
        await self._run(scripts.PROBE, [], [f"{TAG}:probe"])
        await super().register(cluster)

    # -- rows --------------------------------------------------------------------------------------------------

    async def _send_claim(self, ordinal: RequestOrdinal, keys: Sequence[str]) -> list[Row]:
        rows = await self._run(scripts.CLAIM, keys, [_row_key(key) for key in keys], ordinal)
        return [_decode_row(key, *row) for key, row in zip(keys, rows, strict=True)]

    async def _send_transactions(self, ordinal: RequestOrdinal, transactions: Sequence[Transaction]) -> str:
        rows: list[object] = []
        names: list[str] = []
        records: list[object] = []
        declared = []
        period = self._period()
        live = self._writes.rows
        for owner, (writes, changes) in enumerate(transactions, 1):
            for key, version, value, outcomes in changes:
                declared.append(_row_key(key))
                if outcomes:
                    declared.append(_outcomes_key(key, period))
                # For a live agent's row, the script tells an eviction, which is repaired, from a takeover.
                is_live = key in live and live[key].version == version
                rows += owner, key, str(version), _or_false(value), dict(outcomes) if outcomes else False, is_live
            for key, expected, record in writes:
                names.append(key)
                records += owner, False if expected is None else str(expected)
                if record is None:
                    records += _DELETION
                else:
                    _, version, queue, due_ms, header, body = record
                    records += str(version), _queue_position(queue, due_ms), header, False if body is None else body
        # A repair only restores writes that were confirmed, so a full server must not refuse it.
        obeys_maxmemory = not self._is_repairing and any(map(needs_space, transactions))
        items = len(transactions), rows, names, records, obeys_maxmemory
        return str(await self._run(scripts.TRANSACT, items, declared, ordinal), "ascii")

    async def _send_reinstate(self, ordinal: RequestOrdinal, rows: Sequence[ConfirmedRow]) -> list[bool]:
        declared = [name for row in rows for name in (_row_key(row.key), *self._outcomes_keys(row.key))]
        items = [(row.key, str(row.version), row.is_claim_lost) for row in rows]
        return list(await self._run(scripts.REINSTATE, items, declared, ordinal))

    async def _send_forget(self, ordinal: RequestOrdinal, keys: Sequence[str]) -> None:
        declared = [name for key in keys for name in (_row_key(key), *self._outcomes_keys(key))]
        await self._run(scripts.FORGET, [(key, *_range(chunk_prefix(key))) for key in keys], declared, ordinal)

    async def _delete_session(self, session: int) -> None:
        await self._run(scripts.DELETE_SESSION, str(session), [])

    async def list_outcomes(self, prefix: str, after: _OutcomeCursor | None, limit: int) -> OutcomePage:
        """Return a page of outcomes. They are found through their rows, since no script may search for keys."""
        last_key, hashes, position = after or _OutcomeCursor("", [], b"0")
        if not hashes:
            [rows] = await self.read([ListRows(prefix, last_key, limit, is_raw=True)])
            if not rows:
                return OutcomePage([], None)
            last_key = rows[-1].key
            hashes = [(row.key, self._period() + step) for row in rows for step in (-1, 0, 1)]
        declared = [_outcomes_key(key, period) for key, period in hashes]
        done, position, found = await self._retrying(self._run, scripts.LIST_OUTCOMES, (position, limit), declared)
        outcomes = []
        for index, fields in found:
            key, period = hashes[index]
            until_ms = (period + 2) * OUTCOMES_KEPT_S * 1_000
            for message_id, value in batched(fields, 2, strict=True):
                if message_id.decode() != FORGOTTEN:
                    outcomes.append(StoredOutcome(key, message_id.decode(), value, until_ms))
        return OutcomePage(outcomes, _OutcomeCursor(last_key, hashes[done:], position))

    async def purge_outcomes(self, limit: int) -> int:  # noqa: ARG002
        """Return 0, since Redis expires outcomes itself."""
        return 0

    async def _delete_outcomes(self, keys: Sequence[str]) -> None:
        await self._run(scripts.DELETE_KEYS, (), [name for key in keys for name in self._outcomes_keys(key)])

    def _period(self) -> int:
        return self.clock.now_us() // 1_000_000 // OUTCOMES_KEPT_S

    def _outcomes_keys(self, key: str) -> list[str]:
        """Return the hashes that may hold a row's outcomes, including the next period's: a peer may be ahead."""
        period = self._period()
        return [_outcomes_key(key, period + step) for step in (0, -1, 1)]

    # -- reads -------------------------------------------------------------------------------------------------

    async def _send_reads(self, ordinal: RequestOrdinal, reads: Sequence[Read]) -> list[Any]:
        asked = [key for read in reads if isinstance(read, GetOutcomes) for key, _ in read.asked]
        declared = [name for key in asked for name in self._outcomes_keys(key)]
        found = await self._run(scripts.READ, list(map(_encode_read, reads)), declared, ordinal)
        results = list(map(_decode_result, reads, found))
        # A script must declare its keys, so the rows of a listing take a second request.
        pages = [page for read, page in zip(reads, results, strict=True) if isinstance(read, ListRows)]
        if keys := [key for page in pages for key in page]:
            rows = iter(await self._run(scripts.ROWS, len(keys), list(map(_row_key, keys))))
            for page in pages:
                page[:] = [_decode_row(key, *next(rows)) for key in page]
        return results

    async def _last_used_us(self) -> int | None:
        used_s = await self._run(scripts.LAST_USED, (), ())
        return int(used_s) * 1_000_000 if used_s else None

    # -- requests ----------------------------------------------------------------------------------------------

    async def _run(
        self, script: str, items: object, declared: Sequence[str], ordinal: RequestOrdinal | None = None
    ) -> Any:
        if self._refusal and ordinal and ordinal.number and not self._is_repairing:  # a read may need a repair
            raise StoreError(self._refusal, committed=False)
        session = (str(ordinal.session), ordinal.number, ordinal.confirmed) if ordinal else False
        expires = str((self._period() + 2) * OUTCOMES_KEPT_S)
        argument = msgpack.packb((self._identity, items, session, expires), use_bin_type=False)  # Lua's has no binary
        if self._watch is not None:
            await self._check_primary(self._watch)
        sent_us = self.clock.uptime_us()
        try:
            response = await self._evaluate(script, [*SHARED_KEYS, *declared], argument)
        except _FAILURES as error:
            raise _as_store_error(error) from None
        now_us, lost_after, result = msgpack.unpackb(response, raw=True)
        self._applied_us = int(now_us)
        self.clock.observe(self._applied_us, sent_us)
        if lost_after is not False:
            raise WritesLostError(lost_after, [key.decode() for key in result])
        if ordinal and ordinal.number and self._topology.replicas:
            await self._await_replicas(self._topology.replicas)
        return result

    async def _check_primary(self, watch: ReplicaWatch) -> None:
        """Raise UnavailableError if the sentinels are replacing the server, which it doesn't know for some time."""
        now_s = asyncio.get_running_loop().time
        if not watch.is_due(now_s()):
            return
        try:
            role = await self._optional("ROLE")
        except _FAILURES as error:
            raise UnavailableError(str(error), committed=False) from None
        if role is None:
            self._watch = None
        elif watch.must_ask(role, now_s()):
            try:
                is_replaced = await self._topology.discover() != watch.address
            except NameServerError as error:  # the sentinels may be replacing it, but can't be asked
                raise UnavailableError(str(error), committed=False) from None
            except _FAILURES as error:  # without its sentinels, a primary goes on
                is_replaced = isinstance(error, FailoverInProgressError)
            if is_replaced:
                raise UnavailableError("the sentinels are promoting another server", committed=False)
            watch.has_asked(now_s())

    async def _await_replicas(self, wanted: int) -> None:
        try:
            count = await self._command("WAIT", wanted, _REPLICAS_MS)
        except _FAILURES as error:
            raise UnavailableError(f"waiting for replicas failed: {error}") from None
        if count < wanted:
            raise UnavailableError(f"only {count} of {wanted} replicas acknowledged the write")

    async def _evaluate(self, script: str, keys: Sequence[str], *arguments: str | int | bytes) -> Any:
        try:
            return await self._command("EVALSHA", _script_sha(script), len(keys), *keys, *arguments)
        except exceptions.NoScriptError:
            name = await self._command("SCRIPT", "LOAD", script)
            return await self._command("EVALSHA", name, len(keys), *keys, *arguments)

    async def _command(self, *words: str | int | bytes) -> Any:
        connection = self._connection
        await connection.send_command(*words)
        return await connection.read_response()

    async def _optional(self, *words: str) -> Any:
        """Return the command's response. None if the server refuses it, as managed ones and restricted users may."""
        with suppress(exceptions.ResponseError):
            return await self._command(*words)
        return None

    # -- the connection ----------------------------------------------------------------------------------------

    async def _connect(self) -> str:
        topology = self._topology
        try:
            if topology.can_discover:
                try:
                    return await self._connect_to(await topology.discover())
                except (*_FAILURES, UnavailableError):
                    if not topology.is_direct:  # else it may be behind NAT, and announce addresses that we can't reach
                        raise
            try:
                return await self._connect_to(None)
            except exceptions.MovedError as moved:
                return await self._connect_to((moved.host, moved.port))
        except _FAILURES as error:
            raise _as_store_error(error) from None

    async def _connect_to(self, address: Address | None) -> str:
        identity = await self._topology.connect(address, self._open)
        if address is not None and self._topology.has_sentinels:
            self._watch = ReplicaWatch(address)
            await self._check_primary(self._watch)  # which notes its replicas
        return identity

    async def _open(self, connection: Any) -> str:
        await self._disconnect()
        self._connection = connection
        if not self._identity:  # the first connection may take longer
            return await self._prepare()
        return await within(_CONNECT_S if self._topology.can_discover else _SINGLE_SERVER_CONNECT_S, self._prepare())

    async def _disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            with suppress(*_FAILURES):
                await connection.disconnect(nowait=True)

    async def _prepare(self) -> str:
        close_in_children(self._connection, _descriptors)
        await self._connection.connect()
        if nodes := await self._optional("CLUSTER", "NODES"):
            self._topology.learn(nodes.decode())
        while True:
            sent_us = self.clock.uptime_us()
            (stored, identity, restored), (seconds, microseconds) = await self._evaluate(scripts.LAYOUT, [TAG])
            self.clock.observe(int(seconds) * 1_000_000 + int(microseconds), sent_us)
            if self._identity and identity != self._identity.encode():
                await self._evaluate(scripts.REQUIRE_PRIMARY, [TAG])
                raise GoneError
            if not self._is_accepted:  # only now is it certain that a cluster's node has our keys
                await self._check_durability()
            layout = int(stored or 0)
            check_layout(layout, len(LAYOUTS))
            if layout == len(LAYOUTS):
                self._restores.connected(restored or b"")
                return str(identity, "ascii")
            if self.is_read_only:
                raise StoreError(NO_STORE)
            await self._evaluate(scripts.MIGRATE % LAYOUTS[layout], [TAG], layout, environment.current.token_hex(8))

    async def _check_durability(self) -> None:
        """Accept or refuse the server. Raises StoreError if it is refused, and was opened to take new data."""
        if self._topology.allows_data_loss:
            self._is_accepted = True
            return
        info = parse_info(await self._optional("INFO") or b"")
        if info.get("role") == "slave":  # it takes no writes; its successor, or its promotion, is checked
            return
        self._refusal = refusal_of(info, awaits_replicas=self._topology.replicas > 0)
        if self._refusal and self.may_create:
            raise StoreError(self._refusal, committed=False)
        self._is_accepted = not self._refusal
        if self._is_accepted:
            await self._warn_of_risks(info)

    async def _warn_of_risks(self, info: Mapping[str, str]) -> None:
        """Warn of a smaller loss, and of what can't be checked."""
        risks = {}
        if self._topology.has_sentinels and await self._optional("ROLE") is None:
            risks["redis-role-denied"] = "SENTINEL FAILOVER loses up to ten seconds of writes; let this user run ROLE"
        if not info:
            risks["redis-info-denied"] = (
                "this user may not run INFO; check for appendonly yes and maxmemory-policy noeviction"
            )
        if info.get("aof_enabled") == "1" and "always" not in str(await self._optional("CONFIG", "GET", "appendfsync")):
            risks["redis-fsync-delayed"] = (
                "a power cut loses the last second or two; set appendfsync always if that matters"
            )
        for name, risk in risks.items():
            logger.warning(name, "%s stores agents' states, but %s", self._name, risk)


def _descriptors(connection: Any) -> list[int]:
    writer = getattr(connection, "_writer", None)  # redis-py has no public access to its socket
    return [] if writer is None or writer.is_closing() else [writer.get_extra_info("socket").fileno()]


def _as_store_error(error: Exception) -> StoreError:
    # An old server quotes the arguments of a command that it doesn't know: for HELLO, the password.
    text = f"{type(error).__name__}: {error}".partition(", with args")[0]
    if isinstance(error, exceptions.ReadOnlyError) or "READONLY" in text:
        return UnavailableError("it is a read-only replica; name the primary", committed=False)
    if isinstance(error, _REDIRECTS) or "NOREPLICAS" in text or "BUSY " in text:
        return UnavailableError(text, committed=False)
    if not isinstance(error, exceptions.ResponseError):
        return UnavailableError(text)
    if scripts.GONE in text:
        return GoneError()
    if "WRONGTYPE" in text:
        return RejectedError("the row is damaged: its Redis key holds another type of value")
    if isinstance(error, exceptions.OutOfMemoryError) or "OOM command" in text:
        return FullError("its memory is full (maxmemory); raise the limit, or delete agents and jobs")
    is_refusal = isinstance(error, exceptions.NoPermissionError) or "MISCONF" in text
    return StoreError(text, committed=False if is_refusal else None)


@cache
def _script_sha(script: str) -> str:
    return hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()


def _row_key(key: str) -> str:
    return f"{TAG}:agent:{key}"


def _outcomes_key(key: str, period: int) -> str:
    return f"{TAG}:outcomes:{period}:{key}"


def _range(prefix: str, after: str = "") -> tuple[bytes, bytes]:
    first, end = key_range(prefix, after)
    return b"[" + first, b"(" + end


def _queue_position(queue: str, due_ms: int) -> str:
    return f"{queue}\0{str(due_ms).zfill(_DUE_DIGITS)}"


def _or_false(value: bytes | None) -> bytes | bool:
    """Return the value, with False for None: a nil would end a list in Lua."""
    return False if value is None else value


def _encode_read(read: Read) -> tuple[object, ...]:
    match read:
        case GetRecords(keys):
            return "records", list(keys)
        case GetOutcomes(asked):
            return "outcomes", [message_id for _, message_id in asked]
        case ListRows(prefix, after, limit):
            return "row_keys", *_range(prefix, after), limit
        case ListRecords(prefix, after, limit):
            return "scan", *_range(prefix, after), limit, 0
        case ListQueue((queue, due_ms, key), limit):
            first = _queue_position(queue, due_ms) + key if due_ms >= 0 else ""
            return "scan", *_range(f"{queue}\0", first), limit, len(_queue_position(queue, 0).encode())
        case CountQueues(cursors, until_ms):  # in logarithmic time, so the first page is the whole queue
            beyond_ms = min(until_ms, MAX_NUMBER) + 1
            return "sizes", [(f"[{queue}\0", "(" + _queue_position(queue, beyond_ms)) for queue, _, _ in cursors]
    raise TypeError(read)


def _decode_result(read: Read, found: list[Any]) -> list[Any]:
    """Decode the result of a read; for a listing of rows, their keys."""
    if isinstance(read, GetOutcomes):
        return [None if outcome is False else outcome for outcome in found]
    if isinstance(read, ListRows):
        return [key.decode() for key in found]
    if isinstance(read, CountQueues):
        return [
            QueueCount(length, int(oldest.partition(b"\0")[2][:_DUE_DIGITS]) if oldest else None, None)
            for length, oldest in found
        ]
    return [_decode_record(*fields) if fields else None for fields in found]


def _decode_row(key: str, version: bytes, value: bytes | None) -> Row:
    return Row(key, int(version), value or None)


def _decode_record(key: bytes, head: bytes, body: bytes | None = None) -> StoredRecord:
    fields = _HEAD.fullmatch(head)
    if fields is None:
        raise RejectedError(f"the record {key!r:.200} is damaged")
    return StoredRecord(key.decode(), int(fields[1]), fields[2].decode(), int(fields[3]), fields[4], body)
