"""State stores: SQLite, Redis, PostgreSQL, or a custom one.

**URLs.** Common spellings of other clients are accepted: ``postgresql+asyncpg://``, ``?ssl=require`` and
``?pgbouncer=true``, or ``valkey://``, ``?ssl=true`` and ``?ssl_cert_reqs=CERT_REQUIRED``. To log in to sentinels, add
``?sentinel_username=...&sentinel_password=...``, or ``sentinel_password_file``.

**Rotating a password.** Open connections stay. A process has an outage if it must reconnect after the server's password
has changed, but before its ``password_file`` has. Redis can accept both passwords meanwhile.

**PostgreSQL.** The store's schema is named after its role because, in PgBouncer's transaction mode, a shared role could
adopt another client's ``search_path``. If the role isn't allowed to create the tables, the error contains the SQL for
an administrator. If Supabase's roles ``anon`` or ``authenticated`` have access to the store when a process starts, it
logs the ``REVOKE`` to run, and ``doctor`` warns.

With PostgreSQL 14 or later, ``?options=-cdefault_toast_compression%3Dlz4`` compresses large values with lz4. To see
whether that saves CPU time on your hardware, run ``tools/bench --rows lz4``.

**Replicas.** During a planned failover, the runtime waits for the new primary. Name all sentinels in the URL, since at
first only one of them knows the new primary. In a PostgreSQL switchover, stop the primary before you promote its
standby.

Due times and retention follow the database's clock, so keep the clocks of a primary and its replicas synchronized.
``zmqagents state list`` and ``export`` also work on a replica.

**DNS.** While DNS doesn't respond, a running process reconnects to the store's last known addresses. A new process
can't start.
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
