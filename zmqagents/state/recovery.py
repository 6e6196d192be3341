"""How the processes of a cluster repair a lossy failover together (SPEC.md section 8.4.6).

Several processes write one job's record in turn, so none can repeat its lost writes alone. And until all are repeated,
the store shows finished jobs as unfinished, so nobody may use it:

1. A process that has lost writes *posts* its log of them in the store.
2. It asks every peer to check its own session. A peer responds once it has posted its log or has found no loss, and
   sends no request until the logs are gone.
3. One process replays all logs (replay.py), and commits the result together with their deletion.

A process that has lost nothing can't see a failover, only a broken connection. So after each reconnection it asks its
peers too, before it reads anything. It waits up to 4 seconds for their responses.

For the repair, each process keeps a copy of its agents' states and its last 8 MB of commits, typically some thousands.
After a repair, finished jobs are still finished.

A repair logs a warning. Writes are lost for good if their process has ended or can't be reached in time, if they
precede its last 8 MB of commits, or if the data has changed since. So are the writes that build on them, and an error
is logged. A job may then be missing or run again, but its agent's state never includes its effect twice. A server that
has lost more than five minutes of writes counts as restored, and is not repaired.

*Rejected:* each process retrying its own writes until their conditions hold, which can't order unconditional ones.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from msgspec import msgpack

from zmqagents._logging import Log
from zmqagents._tasks import cancel_and_wait, create_task
from zmqagents._text import printable
from zmqagents.errors import StoreError
from zmqagents.state.chunked_rows import chunk_prefix
from zmqagents.state.clock import StoreClock
from zmqagents.state.damage import decode_stored
from zmqagents.state.journal import MAX_LAG_S, Forgot, LoggedWrite, decode_log, encode_log
from zmqagents.state.reads import ALL, INTERNAL, GetRecords, ListRecords, ListRows, Read
from zmqagents.state.records import StoredRecord, Transaction, Write
from zmqagents.state.replay import Replay, in_order, keys_in
from zmqagents.state.store import Row

logger = Log()

ASK_S = 4.0  # for peers to find the new primary, and to check their sessions
PATIENCE_S = 20.0  # for a peer that doesn't respond, once writes are known to be lost
TAKE_OVER_S = 2.0  # for the process whose log is the first, before others repeat its work
REPLAY_BYTES_PER_S = 1 << 20  # several times slower than a replay is; large logs extend the timeouts by this
POLL_S = 0.05
MAX_WAIT_S = 5.0  # of one request, as in an outage
PREVENTION = "Add ?replicas=N to the store's URL, so that a failover loses nothing"
_REPAIRING = "it has lost writes in a failover, and the cluster is repairing them"
_LOGS = f"{INTERNAL}lost/"
_QUEUE = "@lost"
_MAX_DEPARTURES = 256
_PAGE = 256  # rows or records in one request

Reader: TypeAlias = Callable[[Sequence[Read]], Awaitable[list[Any]]]


class LogsAdoptedError(StoreError):
    """The processes that have posted logs have ended, and this one must ``merge`` before it sends the request."""


class _Header(NamedTuple):
    """The header of a posted log."""

    size_bytes: int
    replicated_us: int
    """The time before which the store has lost no write."""


class Requests(NamedTuple):
    """What a repair asks of its store. Nothing is logged: if another failover loses it, the posted logs are back."""

    read: Reader
    """A function that returns rows and records as they are stored."""
    forgotten: Callable[[Sequence[str]], Awaitable[list[int]]]
    """A function that returns the time at which each row was forgotten, or 0."""
    reinstate: Callable[[Mapping[str, int]], Awaitable[object]]
    """A function that restores the versions of rows' lost claims, unless they were claimed or forgotten since."""
    transact: Callable[[Sequence[Transaction]], Awaitable[list[bool]]]


async def _without_peers() -> bool:
    return True


class Recovery:
    """One process's part in the repair of a failover. ``name`` is for the log."""

    def __init__(self, name: str, clock: StoreClock, requests: Requests) -> None:
        self._name = name
        self._clock = clock
        self._requests = requests
        self.ask_peers: Callable[[], Awaitable[bool]] = _without_peers
        """A function that has each peer check its session within ASK_S, and returns whether all have.

        A runtime sets it.
        """
        self.is_suspected = False
        """Whether others may have lost writes, so that ``await_others`` must precede the next request."""
        self._must_ask = False
        self._requested_check = 0
        """The number of the latest check of the session that a peer has asked for."""
        self._completed_check = 0
        self.is_asking = False
        """Whether the store has responded, and this process waits for ``ask_peers``."""
        self.responses = 0
        """How often the store has listed the posted logs."""
        self._merging = ""
        """The key of the log that this process has posted or adopted, until it is gone."""
        self._complete_s: float | None = None
        """Since when no peer is expected to post."""
        self._replays_until_s = 0.0
        self._departures: deque[tuple[int, str]] = deque(maxlen=_MAX_DEPARTURES)
        """The latest peers that have ended, with the store's time."""

    @property
    def is_merging(self) -> bool:
        """Whether ``merge`` must precede the next request."""
        return bool(self._merging)

    @property
    def is_replaying(self) -> bool:
        """Whether a request is late only because this process replays large logs, which can't be done in parts."""
        return self.is_merging and _now_s() < self._replays_until_s

    def connected(self, *, is_first: bool) -> None:
        """Suspect a failover, since a new connection may lead to another server."""
        self.is_suspected = True
        self._must_ask = not is_first

    def peer_ended(self, label: str) -> None:
        """Record that a peer has ended. Nobody can repeat its writes, or even tell whether some are lost."""
        self._departures.append((self._clock.now_us(), label))

    def request_check(self) -> int:
        """Record that a peer has asked for a check of the session, and return the check's number."""
        self.is_suspected = True
        self._requested_check += 1
        return self._requested_check

    def has_checked(self, number: int) -> bool:
        """Return whether a read has shown since that request that all lost writes of this process are posted.

        An earlier read doesn't count: a failover in between may have lost the post, or other writes.
        """
        return self._completed_check >= number

    async def _posted_logs(self, read: Reader) -> list[StoredRecord]:
        """List the logs. Like any read, that checks the session."""
        check = self._requested_check
        [logs] = await read([ListRecords(_LOGS, "", ALL)])
        self._completed_check = check
        self.responses += 1
        return list(logs)

    async def _ask(self, read: Reader) -> bool:
        """Ask the peers, and meanwhile make the checks that they ask for, or each would wait for the other."""
        asking = create_task(self._await_peers())
        try:
            while not asking.done():
                if not self.has_checked(self._requested_check):
                    await self._posted_logs(read)
                await asyncio.wait([asking], timeout=POLL_S)
            return asking.result()
        finally:
            await cancel_and_wait(asking)

    async def _await_peers(self) -> bool:
        self.is_asking = True
        try:
            return await self.ask_peers()
        finally:
            self.is_asking = False

    # -- a process that has lost nothing -----------------------------------------------------------------------

    async def await_others(self, read: Reader) -> None:
        """Wait until no log is posted. It only reads, so a write that is in doubt can still be retried afterwards.

        ``read`` checks the session, and doesn't reconnect.
        """
        started_s = _now_s()
        try:
            while self.is_suspected and not self.is_merging:
                self.is_suspected = False  # a peer may set it again during the read
                logs = await self._posted_logs(read)
                if self._must_ask:
                    await self._ask(read)
                    self._must_ask = False
                    self.is_suspected = True
                elif logs and self._age_s(logs) > PATIENCE_S + 2 * ASK_S + _replay_s(logs):  # their posters have died
                    self._merging = logs[0].key
                    raise LogsAdoptedError(_REPAIRING, committed=False)
                elif logs:
                    self.is_suspected = True
                    await _pause(started_s)
        except BaseException:
            self.is_suspected = True
            raise

    # -- a process that has lost writes ------------------------------------------------------------------------

    def posting(self, name: str, lost: Sequence[LoggedWrite], replicated_us: int) -> Transaction:
        """Return the transaction that posts a log under a unique name.

        ``merge`` must follow, even if the post is in doubt.
        """
        key = self._merging = _LOGS + name
        self._complete_s = None
        body = encode_log(lost)
        header = msgpack.encode(_Header(len(body), replicated_us))
        record = StoredRecord(key, 1, _QUEUE, self._clock.now_ms(), header, body)
        return Transaction([Write(key, None, record)])

    def abandon(self) -> None:
        """Abandon the repair, because the store was restored from a backup. Peers learn that from a notice in it."""
        self._merging = ""
        self.is_suspected = self._must_ask = False

    async def merge(self) -> None:
        """Return once the posted logs have been replayed, here or elsewhere. If interrupted, it can be called again."""
        await self._merge()
        self._merging = ""
        self._complete_s = None

    async def _merge(self) -> None:
        started_s = _now_s()
        while logs := await self._posted_logs(self._requests.read):
            if self._merging not in (log.key for log in logs):  # it was replayed, and these came later
                self.is_suspected = True
                return
            if self._must_ask and self._age_s(logs) <= PATIENCE_S:
                self._complete_s = None  # another failover may have lost the posts of peers that have responded
            if self._complete_s is None:
                self._must_ask = False  # a reconnection sets it again, also while the peers are asked
                if await self._ask(self._requests.read) or self._age_s(logs) > PATIENCE_S:
                    self._complete_s = started_s = _now_s()
                    continue  # the peers have added their logs
            # One process replays, and the others only if that one seems to have died.
            elif logs[0].key == self._merging or _now_s() >= self._complete_s + TAKE_OVER_S + _replay_s(logs):
                self._replays_until_s = _now_s() + _replay_s(logs)
                if await self._replay([log.key for log in logs]):
                    continue
            await _pause(started_s)

    async def _replay(self, keys: list[str]) -> bool:
        """Replay and delete the logs. Returns False if the store has changed, as when another process was faster."""
        requests = self._requests
        logs = [log for key in keys if (log := (await self._records([key]))[key]) is not None]
        if len(logs) < len(keys):
            return False
        recent = [log for log in logs if self._age_s([log]) <= MAX_LAG_S]
        writes = in_order(decode_stored(log.key, decode_log, log.body or b"") or [] for log in recent)
        row_keys, record_keys = keys_in(writes)
        deleted = [key for write in writes if isinstance(write, Forgot) for key in write.keys]
        for page in _pages(deleted):
            listings = await requests.read([ListRecords(chunk_prefix(key), "", ALL) for key in page])
            record_keys += (chunk.key for listing in listings for chunk in listing)
        rows = await stored_rows(requests.read, row_keys)
        forgotten = dict(zip(row_keys, await requests.forgotten(row_keys), strict=True))
        replay = Replay(writes, rows, forgotten, await self._records(record_keys))
        await requests.reinstate(replay.claims())
        repairs, changes = replay.transaction()
        deletions = [Write(log.key, log.version, None) for log in logs]
        [is_applied] = await requests.transact([Transaction([*repairs, *deletions], changes)])
        if is_applied:
            self._report(replay, len(recent), len(logs) - len(recent))
            self._report_departures(max(_header_of(log).replicated_us for log in logs))
        return is_applied

    async def _records(self, keys: Sequence[str]) -> dict[str, StoredRecord | None]:
        pages = [await self._requests.read([GetRecords(page)]) for page in _pages(keys)]
        return dict(zip(keys, (record for [page] in pages for record in page), strict=True))

    def _age_s(self, logs: Sequence[StoredRecord]) -> float:
        return (self._clock.now_ms() - min(log.due_ms for log in logs)) / 1_000

    def _report(self, replay: Replay, processes: int, expired: int) -> None:
        if expired:
            text = "%s: the lost writes of %s processes were not repeated in time, and are discarded. %s"
            logger.error("store-repair-expired", text, self._name, expired, PREVENTION)
        if replay.refused:
            logger.error(
                "store-repair-incomplete",
                "%s can't be repaired in full: %s of %s lost writes build on those of a process that has ended"
                " or didn't respond, or on data that has changed since. %s agents have an older state%s, and %s jobs"
                " or other records are older or missing, so that work may run again or not at all. %s",
                self._name,
                f"{replay.refused:,}",
                f"{replay.total:,}",
                f"{len(replay.refused_rows):,}",
                examples(sorted(replay.refused_rows)),
                f"{len(replay.refused_records):,}",
                PREVENTION,
            )
        else:
            text = "%s: repeated %s lost writes of %s processes"
            logger.warning("store-repaired", text, self._name, f"{replay.total:,}", processes)

    def _report_departures(self, replicated_us: int) -> None:
        since_us = max(replicated_us, self._clock.now_us() - int(MAX_LAG_S * 1_000_000))
        if ended := [label for at_us, label in self._departures if at_us > since_us]:
            logger.error(
                "store-repair-uncertain",
                "%s may still lack writes: %s processes%s ended around or after its last surviving write, so their"
                " writes can't be repeated. Their latest calls, jobs and events may be missing, or run again. %s",
                *(self._name, len(ended), examples(ended), PREVENTION),
            )


async def stored_rows(read: Reader, keys: Sequence[str]) -> list[Row]:
    """Return the rows as they are stored. A missing one has version 0."""
    pages = [await read([ListRows(key, "", 1) for key in page]) for page in _pages(keys)]
    found = {row.key: row for listing in itertools.chain(*pages) for row in listing}
    return [found.get(key) or Row(key, 0, None) for key in keys]


def examples(keys: Sequence[str]) -> str:
    """Format the first few keys, to follow their count in the log."""
    return f" ({printable(', '.join(keys[:5]))})" if keys else ""


def _replay_s(logs: Sequence[StoredRecord]) -> float:
    return sum(_header_of(log).size_bytes for log in logs) / REPLAY_BYTES_PER_S


def _header_of(log: StoredRecord) -> _Header:
    return decode_stored(log.key, msgpack.Decoder(_Header).decode, log.header) or _Header(0, 0)


async def _pause(started_s: float) -> None:
    if _now_s() - started_s > MAX_WAIT_S:
        raise StoreError(_REPAIRING, committed=False)
    await asyncio.sleep(POLL_S)


def _pages(keys: Sequence[str]) -> list[Sequence[str]]:
    return [keys[start : start + _PAGE] for start in range(0, len(keys), _PAGE)]


def _now_s() -> float:
    return asyncio.get_running_loop().time()
