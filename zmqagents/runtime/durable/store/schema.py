"""What the runtime stores: for each kind of record its key, its queues, its owner, its expiry and its export.

Deletion, purging and export read ``KINDS``, so a new kind of record needs only a row there. Earlier releases read the
same keys and queues, and none of them may change. This module imports nothing of the runtime, so every layer uses it.

Rows have a key space of their own, and only two kinds: an agent's state, under the agent's key, and ``REMINDER_ROWS``.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from typing import NamedTuple

from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.state.chunked_rows import CHUNKS, chunk_prefix
from zmqagents.state.reads import INTERNAL

# -- queues --------------------------------------------------------------------------------------------------------


class Expiry(Enum):
    """What deletes the records of a queue."""

    NEVER = auto()
    """Nothing: they are work that is still to be done."""
    WHEN_DUE = auto()
    """A purge, once ``RecordQueue.grace_ms`` has passed since their due time."""
    UNLESS_PINNED = auto()
    """A purge when they are due, unless a job may still publish their event again."""
    WITH_JOB = auto()
    """A purge when they are due and their job has ended; until then it postpones them."""
    WITH_MAILBOX = auto()
    """The purge of their job's mailbox."""
    WITH_AGENT = auto()
    """The deletion of an agent that was unused for its ``expire_s``, in one transaction with its state."""
    BY_READER = auto()
    """The module that reads them, which alone knows whether an old one is still needed."""


class RecordQueue(NamedTuple):
    """A queue or, if its name ends with a slash, one for each agent type or agent."""

    name: str
    expiry: Expiry
    grace_ms: int = 0
    by_sweep: bool = True
    """If it is purged: whether by the hosts' sweeps, or else by one member about once a minute."""

    def matches(self, name: str) -> bool:
        """Whether the store's queue of this name is one of these."""
        return name.startswith(self.name) if self.name.endswith("/") else name == self.name


NOTICE_MS = 15_000  # three sweeps
MARKER_RENEWAL_MS = 30_000  # for so long after writing a marker, a home adds jobs to its backlog
DECIDED_MS = 7 * 86_400_000  # after a request, a late approver learns that it is decided, rather than that it is gone
TOTAL_RETENTION_MS = 30 * 86_400_000  # after its last change; then the user's next request recounts

PENDING = RecordQueue("pending/", Expiry.NEVER)
BLOCKED = RecordQueue("blocked/", Expiry.NEVER)
BACKLOG = RecordQueue("backlog/", Expiry.NEVER)
FINISHED = RecordQueue("finished", Expiry.WHEN_DUE)
DEAD = RecordQueue("dead", Expiry.WHEN_DUE)
OWNED = RecordQueue("owned", Expiry.WITH_JOB)
POSITIONS = RecordQueue("positions", Expiry.WITH_JOB)
ENTRIES = RecordQueue("journal", Expiry.WITH_MAILBOX)
RECEIPTS = RecordQueue("receipts", Expiry.UNLESS_PINNED, by_sweep=False)
NOTICES = RecordQueue("notices", Expiry.WHEN_DUE, NOTICE_MS)
MARKERS = RecordQueue("backlogs/", Expiry.BY_READER)
LAST_USES = RecordQueue("@expire/", Expiry.WITH_AGENT)
USAGE_SCANS = RecordQueue("@expire-scan/", Expiry.NEVER)
HEARTBEATS = RecordQueue("heartbeats", Expiry.BY_READER)
ANNOUNCED = RecordQueue("announced", Expiry.WHEN_DUE, by_sweep=False)
SUBSCRIBED = RecordQueue("subscriptions", Expiry.BY_READER)
TURN_INBOXES = RecordQueue("approvals/", Expiry.WITH_AGENT)
WAIT_INBOXES = TURN_INBOXES._replace(expiry=Expiry.WITH_MAILBOX)
COLLECTED = RecordQueue("collected", Expiry.WITH_AGENT)
DECIDED = RecordQueue("decided", Expiry.WHEN_DUE, DECIDED_MS, by_sweep=False)
CHANGED_SUMMARIES = RecordQueue("summaries/changed/", Expiry.WITH_AGENT)
COUNTED_SUMMARIES = RecordQueue("summaries/counted/", Expiry.WITH_AGENT)
BACKFILLS = RecordQueue("backfills", Expiry.NEVER)
TOTALS = RECEIPTS  # which every release purges


def queue_of(agent_type: str) -> str:
    """The queue of a type's pending messages."""
    return PENDING.name + agent_type


def blocked_queue_of(agent_type: str) -> str:
    """The queue of a type's blocked messages. Release 0.2.0 doesn't read it, and so can't give them up."""
    return BLOCKED.name + agent_type


def backlog_of(agent: AgentKey) -> str:
    """The queue of an agent's backlog, and the key of its marker."""
    return BACKLOG.name + agent


def inbox_of(group: str) -> str:
    """The queue of the requests that a group decides. Its name comes from outside, and may be any text."""
    return TURN_INBOXES.name + hashlib.blake2b(group.encode(errors="surrogatepass"), digest_size=16).hexdigest()


def markers_of(agent_type: str) -> str:
    """The queue of the markers of a type's backlogs."""
    return MARKERS.name + agent_type


# -- kinds of records ----------------------------------------------------------------------------------------------


class Owner(Enum):
    """What a record belongs to."""

    AGENT = auto()
    """Forgetting the agent deletes the record. Its key names the agent."""
    JOB = auto()
    """Only its header names the job. It holds no data of the application, and is purged after the job."""
    ROW = auto()
    """The store deletes it with an agent's state, as it does a chunk."""
    TYPE = auto()
    PROCESS = auto()


class AgentInKey(Enum):
    """How an agent's key follows the prefix of a record's key."""

    ESCAPED = auto()
    """With U+001E and U+001F escaped, and ended by U+001F."""
    COUNTED = auto()
    """After its length and a slash, and ended by a slash."""
    ALONE = auto()
    """As it is. Nothing follows, so an agent has one such record."""


@dataclass(frozen=True, slots=True)
class RecordKind:
    """The records whose keys have one prefix."""

    prefix: str
    queues: tuple[RecordQueue, ...]
    """Those that such a record may stand in. They determine its expiry."""
    owner: Owner
    agent_in_key: AgentInKey | None = None
    """Set if the owner is an agent."""
    is_exported: bool = True

    def of(self, agent: AgentKey) -> str:
        """The prefix of the keys of this agent's records and of no others; for ``ALONE``, the whole key."""
        if self.agent_in_key is AgentInKey.ESCAPED:
            return f"{self.prefix}{_escaped(agent)}\x1f"
        if self.agent_in_key is AgentInKey.COUNTED:
            return f"{self.prefix}{len(agent)}/{agent}/"
        return self.prefix + agent

    def of_agents(self, start: str) -> str:
        """A prefix of the keys of all agents whose ids have this start. For ``COUNTED``, it covers all others too."""
        if self.agent_in_key is AgentInKey.COUNTED:
            return self.prefix
        return self.prefix + (_escaped(start) if self.agent_in_key is AgentInKey.ESCAPED else start)

    def agent_in(self, key: str) -> AgentKey:
        """The agent that owns the record with this key."""
        rest = key.removeprefix(self.prefix)
        if self.agent_in_key is AgentInKey.ESCAPED:
            return _unescaped(rest.partition("\x1f")[0])
        if self.agent_in_key is AgentInKey.COUNTED:
            length, _, rest = rest.partition("/")
            return rest[: int(length)] if length.isdecimal() else ""  # an import can write any key
        return rest


MESSAGE = RecordKind("message/", (PENDING, BLOCKED, BACKLOG, FINISHED, DEAD, OWNED), Owner.AGENT, AgentInKey.ESCAPED)
"""A job, a reminder or a stored event; see ``key_of``."""
POSITION = RecordKind("position/", (POSITIONS,), Owner.AGENT, AgentInKey.ESCAPED, is_exported=False)
"""A job's entry in the index of its agent's jobs; see ``position_of``. An import writes it anew."""
TALLY = RecordKind("tally/", (POSITIONS,), Owner.AGENT, AgentInKey.ESCAPED, is_exported=False)
"""Lists a user's job until it has finished and a ``TOTAL`` includes it; see ``jobs/tally.py``."""
JOURNAL = RecordKind("journal/", (ENTRIES, OWNED), Owner.AGENT, AgentInKey.ESCAPED)
"""An entry of a job's journal, or the job's mailbox; see ``journal_of``."""
TURN_APPROVAL = RecordKind("approval/turn/", (TURN_INBOXES, COLLECTED, DECIDED), Owner.AGENT, AgentInKey.ESCAPED)
"""A conversation's request that has approvers, with its decision; see ``approvals.py``."""
WAIT_APPROVAL = RecordKind("approval/wait/", (WAIT_INBOXES, DECIDED), Owner.AGENT, AgentInKey.ESCAPED)
"""The same for a job's wait; see ``approvals_of``."""
APPROVALS = (TURN_APPROVAL, WAIT_APPROVAL)
RECEIPT = RecordKind("receipt/", (RECEIPTS,), Owner.AGENT, AgentInKey.COUNTED)
"""Shows that the agent has handled an event, or that a repeated REMIND was applied. The key ends with its token."""
USAGE = RecordKind("@expire/", (LAST_USES,), Owner.AGENT, AgentInKey.ALONE)
"""When an agent with ``expire_s`` was last used."""
PIN = RecordKind("pin/", (OWNED,), Owner.JOB)
"""Retains the receipts of an event that a job has published. The key ends with the event's token."""
MARKER = RecordKind("backlog/", (MARKERS,), Owner.TYPE, is_exported=False)
"""Lists an agent's backlog for its type. Forgetting the agent deletes it once no home adds jobs behind it."""
USAGE_SCAN = RecordKind("@expire-scan/", (USAGE_SCANS,), Owner.TYPE)
"""When a type's states were last checked for a missing ``USAGE``."""
RATE = RecordKind("rate/", (RECEIPTS,), Owner.TYPE)
"""The schedule of a type's ``per_minute``. It shares the queue of receipts, which every release purges."""
ANNOUNCEMENT = RecordKind("announced/", (ANNOUNCED,), Owner.TYPE)
"""A message class that a host of the type has handled."""
SUBSCRIPTIONS = RecordKind("subscriptions/", (SUBSCRIBED,), Owner.TYPE)
"""A type's subscriptions, for the time without a host."""
HEARTBEAT = RecordKind("heartbeat/", (HEARTBEATS,), Owner.PROCESS)
"""Shows that a process is alive, also beyond a split. One record names the store's owner; see ``ownership.py``."""
NOTICE = RecordKind("notice/", (NOTICES,), Owner.PROCESS, is_exported=False)
"""Tells the hosts that a tool has changed a message. The key ends with that of the message."""
# The keys of these are internal, so that no release exports them.
SUMMARY = RecordKind(CHUNKS, (CHANGED_SUMMARIES, COUNTED_SUMMARIES), Owner.ROW, is_exported=False)
"""A conversation's entry in a listing; see ``summary_keys_of``."""
BACKFILL = RecordKind(f"{INTERNAL}backfill/", (BACKFILLS,), Owner.TYPE, is_exported=False)
"""How complete a type's tallies or summaries are; see ``hosts/backfill.py``."""
TOTAL = RecordKind(f"{INTERNAL}total/", (TOTALS,), Owner.TYPE, is_exported=False)
"""The bytes of a user's jobs or conversations. It holds nothing but that number."""

KINDS = (
    POSITION,
    TALLY,
    MESSAGE,
    JOURNAL,
    RECEIPT,
    USAGE,
    TURN_APPROVAL,
    WAIT_APPROVAL,
    PIN,
    MARKER,
    USAGE_SCAN,
    RATE,
    ANNOUNCEMENT,
    SUBSCRIPTIONS,
    HEARTBEAT,
    NOTICE,
    SUMMARY,
    BACKFILL,
    TOTAL,
)
"""An agent's records are deleted in this order. Messages precede what their attempts write, and follow their positions
and tallies, so that a job which is submitted meanwhile doesn't lose its own."""


def kind_of(key: str) -> RecordKind | None:
    """The kind of the record with this key; None if it is one of a later release."""
    return next((kind for kind in KINDS if key.startswith(kind.prefix)), None)


def owned_by_agents() -> list[RecordKind]:
    """The kinds of records that belong to an agent."""
    return [kind for kind in KINDS if kind.owner is Owner.AGENT]


def purged_queues(*, by_sweep: bool) -> list[RecordQueue]:
    """The queues that ``retention.purge`` serves."""
    queues = dict.fromkeys(queue for kind in KINDS for queue in kind.queues)
    purges = Expiry.WHEN_DUE, Expiry.UNLESS_PINNED, Expiry.WITH_JOB
    return [queue for queue in queues if queue.expiry in purges and queue.by_sweep == by_sweep]


# -- keys ----------------------------------------------------------------------------------------------------------

MAILBOX = "mailbox"
"""Follows ``journal_of`` in the key of a job's mailbox. An entry has its index there."""
_LAST_US = 16**14 - 1  # in the year 4253
REMINDER_ROWS = "@reminder/"
"""The prefix of the rows that hold reminders; see ``legacy/reminders.py``."""
SUMMARY_INDEX = "summaries/"
"""Followed by an agent type, it names the ``BACKFILL`` of that type's summaries."""
_USER_SCOPE = re.compile(r"[^/]*/[0-9a-f]{32}\.")  # see ``user_prefix``


@lru_cache(maxsize=1_024)  # a job's key is needed a dozen times within moments
def key_of(agent: AgentKey, kind: Enum, message_id: str) -> str:
    """The key of a message's record. ``kind`` is a ``message.Kind``."""
    return f"{MESSAGE.prefix}{_escaped(agent)}\x1f{kind.value}\x1f{message_id}"


def split_key(key: str) -> tuple[AgentKey, str, str]:
    """The agent, the name of the kind, and the id in the key of a message's record."""
    agent, kind, message_id = key.removeprefix(MESSAGE.prefix).split("\x1f", 2)
    return _unescaped(agent), kind, message_id


def position_of(agent: AgentKey, created_us: int, job_id: str) -> str:
    """The key of a job's position. The keys of an agent's jobs sort from the newest to the oldest."""
    return f"{POSITION.prefix}{_escaped(agent)}\x1f{max(_LAST_US - created_us, 0):014x}{job_id}"


def split_position(key: str) -> tuple[str, int]:
    """The key of the job that has this position, and its ``created_us``."""
    agent, _, rest = key.removeprefix(POSITION.prefix).partition("\x1f")
    return f"{MESSAGE.prefix}{agent}\x1fjob\x1f{rest[14:]}", _LAST_US - int(rest[:14], 16)


def user_scope_of(agent: AgentKey) -> str | None:
    """The start of the ids of its user's agents of its type: ``type/`` and the user's prefix. None if it has none."""
    match = _USER_SCOPE.match(agent)
    return None if match is None else match[0]


def tally_of(agent: AgentKey, job_id: str) -> str:
    """The key of a job's tally."""
    return TALLY.of(agent) + job_id


def job_key_of_tally(key: str) -> str:
    """The key of the job that has this tally."""
    agent, _, job_id = key.removeprefix(TALLY.prefix).partition("\x1f")
    return f"{MESSAGE.prefix}{agent}\x1fjob\x1f{job_id}"


def summary_keys_of(agent: AgentKey) -> dict[str, str]:
    """The keys of a conversation's summaries, by scope: an app without authentication lists the whole type."""
    prefix = chunk_prefix(agent)
    keys = {f"{agent_type_of(agent)}/": f"{prefix}summary/type"}
    if (scope := user_scope_of(agent)) is not None:
        keys[scope] = f"{prefix}summary/user"
    return keys


def journal_of(key: str) -> str:
    """The prefix of the keys of the journal and the mailbox of the job with this key."""
    agent, _, job_id = split_key(key)
    return f"{JOURNAL.of(agent)}{hashlib.blake2b(job_id.encode(), digest_size=16).hexdigest()}/"


def approvals_of(key: str) -> str:
    """The prefix of the keys of the requests of the job with this key."""
    return WAIT_APPROVAL.prefix + journal_of(key).removeprefix(JOURNAL.prefix)


def reminder_row_of(agent: AgentKey, name: str) -> str:
    """The key of a reminder's row; with an empty name, a prefix of the agent's rows. Nothing is escaped."""
    return f"{REMINDER_ROWS}{agent}\x1f{name}"


def _escaped(agent: AgentKey) -> str:
    return agent.replace("\x1e", "\x1e0").replace("\x1f", "\x1e1")


def _unescaped(text: str) -> AgentKey:
    return text.replace("\x1e1", "\x1f").replace("\x1e0", "\x1e")
