"""Pins the schemas in which the PostgreSQL store finds its tables.

A pooler in transaction mode passes on what another client has set for its session, and pg_dump leaves an empty
``search_path``. Qualified names alone don't help, since the stored functions name their tables without a schema. So
behind a pooler, each transaction sets the path that the store has found when it first connected. A direct connection
is spared that, since it would add a fifth to the server's time for a small commit.

A starting process can thus adopt another client's ``SET search_path``, with a warning.
"""

from __future__ import annotations

from typing import Any

from zmqagents._logging import Log
from zmqagents.state.postgresql_client import Client, Statement, texts
from zmqagents.state.postgresql_schema import TABLES

logger = Log()

# If it is empty on this connection, the one that the role, the database or the URL have given it counts.
_INSPECT = """
SELECT quote_literal(setting), quote_literal(CASE WHEN setting IN ('', '""') THEN reset_val ELSE setting END),
    quote_literal(reset_val), pg_backend_pid()
FROM pg_catalog.pg_settings WHERE name = 'search_path'
"""

_SCHEMAS = """
SELECT name, coalesce(
    (SELECT pronamespace FROM pg_catalog.pg_proc WHERE oid = to_regproc(name)),
    (SELECT relnamespace FROM pg_catalog.pg_class WHERE oid = to_regclass(name))
)::regnamespace::text, quote_ident(current_schema)
FROM unnest($1) AS given, convert_from(given, 'UTF8') AS name
"""

_RESOLVED = [*TABLES, *(f"zmqagents_{name}" for name in ("data", "claim", "commit", "forget", "reinstate", "transact"))]


class SearchPath:
    """The search path of one store. Its methods raise psycopg's errors. ``name`` is for the log."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._literal = ""
        self._schemas: dict[str, str] = {}
        self._first = ""
        self.setting: str | None = None
        """An expression that sets it until the transaction ends; None if the connection has it for certain."""

    async def connected(self, client: Client, *, is_first: bool) -> None:
        """Find out whether a new connection needs the path set. Call it before any other statement."""
        [(present, usable, default, process_id)] = await client.run(Statement(_INSPECT))
        if is_first:
            self._literal = usable
            if usable != default:  # the pooler's own connect_query looks the same, so the path can't be ignored
                logger.warning(
                    "postgresql-path-differs",
                    "%s uses the search_path %s instead of %s, and may find other data there, or none. If another"
                    " client of the pooler has left that path, give the store a role of its own, and restart. If it is"
                    " intended, set it with ALTER ROLE ... SET search_path",
                    *(self._name, usable, default),
                )
        is_pooled = process_id != client.process_id  # a pooler makes one up
        must_set = is_pooled or present != self._literal
        self.setting = f"set_config('search_path', {self._literal}, true)" if must_set else None

    async def run(self, client: Client, statement: Statement) -> list[Any]:
        """Run a statement with this path, and return its rows."""
        if self.setting is None:
            return await client.run(statement)
        _, rows = await client.run_together([Statement(f"SELECT {self.setting}"), statement])
        return rows

    async def resolve(self, client: Client) -> None:
        """Find the schemas for ``qualified``. Each object is in the one that was first when it was created."""
        rows = await self.run(client, Statement(_SCHEMAS, [texts(_RESOLVED)]))
        self._schemas = {name: schema for name, schema, _ in rows if schema is not None}
        self._first = rows[0][2]

    def qualified(self, name: str) -> str:
        """Qualify a name with its schema, for a statement that sets the path itself and so is parsed without it."""
        return f"{self._schemas[name]}.{name}" if name in self._schemas else name

    def warn_of_later_schema(self) -> None:
        """Log a warning if the tables are not where they would be created."""
        found = self._schemas.get("zmqagents_data", self._first)
        if found != self._first:
            logger.warning(
                "postgresql-schema-shared",
                "%s uses the tables in the schema %s, although its search_path begins with %s. For a store of its own,"
                " remove %s from the search_path; to share that one, put it first",
                *(self._name, found, self._first, found),
            )
