"""State stores: SQLite, Redis, PostgreSQL, or a custom one.

The manual's guide is docs/state-stores.md.
"""

from zmqagents.state.opening import default_url, describe_store, file_of, open_store
from zmqagents.state.records import ABSENT, QueueSize, RecordStore, StoredRecord, Transaction, Write
from zmqagents.state.store import OUTCOMES_KEPT_S, Change, Row, Store, next_version

__all__ = [
    "ABSENT",
    "OUTCOMES_KEPT_S",
    "Change",
    "QueueSize",
    "RecordStore",
    "Row",
    "Store",
    "StoredRecord",
    "Transaction",
    "Write",
    "default_url",
    "describe_store",
    "file_of",
    "next_version",
    "open_store",
]
