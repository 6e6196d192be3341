"""The file that lenders serve with ``state="cluster"``. All that lies between it and a borrower is the product's."""

from __future__ import annotations

from functools import partial

from msgspec import msgpack

from tests.simulation.cluster.store import IDENTITY, Connection, FileStore
from zmqagents.errors import StoreError
from zmqagents.state.lent import SESSIONS
from zmqagents.state.loans import Loan
from zmqagents.state.reads import GetRecords
from zmqagents.state.records import Transaction
from zmqagents.state.sqlite_tables import SqliteTables


class Sessions:
    """Whose each session is, and the rule that its writes are applied once and in order."""

    def __init__(self, oracle):
        self.processes = {}
        """By the key of a session's record."""
        self.latest_lender = None
        """The event loop that has performed the latest write."""
        self._oracle = oracle
        self._stores = {}
        self._applied = {}
        """By that key: the number of its latest transactions."""

    def add(self, process, store):
        self.processes[f"{SESSIONS}{store.engine._session:x}"] = process
        self._stores[store] = process

    def applied(self, key, number):
        process, latest = self.processes[key], self._applied.get(key, 0)
        self._oracle.check(number != latest, "retried write is applied again", f"{number} of {process.name}")
        self._oracle.check(number >= latest, "abandoned write is applied", f"{number} of {process.name}")
        self._applied[key] = max(latest, number)

    def with_failures(self):
        """Return the names of the borrowers at which a request has failed."""
        return [process.name for store, process in self._stores.items() if store.failures]


class LendingStore(FileStore):
    def __init__(self, database, sessions):
        super().__init__(database)
        self._sessions = sessions

    async def lend(self):
        return Loan(IDENTITY, self._process.machine.name, 0, partial(LentFile, self._database, self._sessions))


class LentFile:
    def __init__(self, database, sessions, *, may_block):
        self._database = database
        self._sessions = sessions
        self._connection = Connection(database, StoreError, blocks=may_block)

    async def read(self, work):
        return await self._connection.request(lambda: work(Tables(self._database, self._sessions)))

    async def write(self, work, *, needs_space):
        def write():
            self._sessions.latest_lender = self._connection.process
            if needs_space:
                self._database.require_space(self._connection.process)
            return work(Tables(self._database, self._sessions))

        return await self._connection.request(write)

    async def close(self):
        pass


class Tables(SqliteTables):
    """Shows each write to the oracle as its borrower's, whose session a lender reads before it and writes after it."""

    def __init__(self, database, sessions):
        super().__init__(database.db, database.now_us())
        self._database = database
        self._sessions = sessions
        self._borrower = None
        self._has_transacted = False

    def read(self, reads):
        match reads:
            case [GetRecords([key])] if key.startswith(SESSIONS):
                self._borrower = self._sessions.processes[key]
        return super().read(reads)

    def claim(self, keys):
        return self._database.claim(self._borrower, keys)

    def transact(self, transactions):
        match transactions:
            case [([(key, _, record), *_], _)] if key.startswith(SESSIONS):
                if self._has_transacted:
                    self._sessions.applied(key, record.version)
                self._has_transacted = False
                return super().transact(transactions)
        self._has_transacted = True
        copies = msgpack.decode(msgpack.encode(transactions), type=list[Transaction])  # a view's repr has its address
        return self._database.apply(self._borrower, copies)
