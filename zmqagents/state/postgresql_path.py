"""Chooses and pins the schemas in which the PostgreSQL store finds its tables.

Supabase publishes the schema ``public``, and Alembic drops its unknown tables. So a ``search_path`` that leads there
stands for two places: a store is found in either, and created in the schema ``zmqagents`` if the role may do that. A
path that is only ``public`` is taken literally, like any that begins with another schema.

A pooler in transaction mode passes on what another client has set for its session, and pg_dump leaves an empty
``search_path``. Qualified names alone don't help, since the stored functions name their tables without a schema. So
behind a pooler, each transaction sets the path that the store has found when it first connected. A direct connection
is spared that, since it would add a fifth to the server's time for a small commit.

A starting process can thus adopt another client's ``SET search_path``, with a warning.
"""

# ruff: noqa: S608 - only constants are interpolated

from __future__ import annotations

from typing import Any

from zmqagents._logging import Log
from zmqagents.errors import StoreError
from zmqagents.state.postgresql_client import Client, Statement, texts
from zmqagents.state.postgresql_schema import SCHEMA, TABLES

logger = Log()

# If it is empty on this connection, the one that the role, the database or the URL have given it counts.
_INSPECT = """
SELECT quote_literal(setting), quote_literal(CASE WHEN setting IN ('', '""') THEN reset_val ELSE setting END),
    quote_literal(reset_val), pg_backend_pid()
FROM pg_catalog.pg_settings WHERE name = 'search_path'
"""

# The catalog also shows a store whose schema this role may not use. Another must not be created beside it.
_PLACES = f"""
SELECT
    coalesce(current_schema, 'public') = 'public' AND current_setting('search_path') ~ '\\mpublic\\M'
        AND (SELECT reset_val NOT IN ('public', '"public"') FROM pg_catalog.pg_settings WHERE name = 'search_path'),
    (SELECT relnamespace::regnamespace::text FROM pg_catalog.pg_class WHERE oid = to_regclass('zmqagents_data')),
    EXISTS (SELECT FROM pg_catalog.pg_tables WHERE (schemaname, tablename) = ('public', 'zmqagents_data')),
    EXISTS (SELECT FROM pg_catalog.pg_tables WHERE (schemaname, tablename) = ('{SCHEMA}', 'zmqagents_data')),
    own.oid IS NOT NULL, has_schema_privilege(own.oid, 'USAGE'),
    coalesce(has_schema_privilege(own.oid, 'CREATE'), has_database_privilege(current_database(), 'CREATE')),
    has_schema_privilege(current_schema, 'CREATE')
FROM (SELECT) AS one LEFT JOIN pg_catalog.pg_namespace AS own ON nspname = '{SCHEMA}'
"""

_TWO_STORES = (
    f"the schemas public and {SCHEMA} both hold a store, as after a rollback to an earlier release. Choose one by"
    f" adding options=-csearch_path%3D{SCHEMA} or options=-csearch_path%3Dpublic to the URL, or with ALTER ROLE ... SET"
    " search_path. With such a URL, `zmqagents state list` shows what each holds"
)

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
        self._given = ""
        """The path of the first connection, as a literal."""
        self._literal = ""
        self._present: str | None = None
        """The path of the connection itself; None behind a pooler."""
        self.is_own = False
        """Whether the schema ``zmqagents`` takes the place of the given path."""
        self.lacks_schema = False
        """Whether that schema has yet to be created."""
        self.has_store = False
        """Whether that schema has the tables, even if this role can't see them."""
        self.lacks_usage = False
        """Whether that schema exists, and this role may not use it."""
        self._schemas: dict[str, str] = {}
        self._first = ""
        self.setting: str | None = None
        """An expression that sets it until the transaction ends; None if the connection has it for certain."""

    async def connected(self, client: Client, *, is_first: bool) -> None:
        """Inspect a new connection. Call it before any other statement, and ``resolve`` once the tables exist."""
        [(present, usable, default, process_id)] = await client.run(Statement(_INSPECT))
        if is_first:
            self._given = self._literal = usable
            if usable != default:  # the pooler's own connect_query looks the same, so the path can't be ignored
                logger.warning(
                    "postgresql-path-differs",
                    "%s uses the search_path %s instead of %s, and may find other data there, or none. If another"
                    " client of the pooler has left that path, give the store a role of its own, and restart. If it is"
                    " intended, set it with ALTER ROLE ... SET search_path",
                    *(self._name, usable, default),
                )
        is_pooled = process_id != client.process_id  # a pooler makes one up
        self._present = None if is_pooled else present
        self._pin(self._literal)

    async def choose(self, client: Client) -> None:
        """Decide between the given path and the store's own schema. Raises StoreError if both have a store."""
        self._pin(self._given)
        [row] = await self.run(client, Statement(_PLACES))
        leads_to_public, found, is_in_public, is_in_own, has_schema, may_use, may_create, may_create_in_public = row
        if not leads_to_public or found not in (None, "public"):
            self.is_own = False
        elif is_in_public and is_in_own:
            raise StoreError(_TWO_STORES, committed=False)
        elif is_in_public or is_in_own:
            self.is_own = is_in_own
        else:  # a role that may create nothing gets an administrator's SQL for the better place
            self.is_own = (may_create and may_use is not False) or not may_create_in_public
        self.has_store = is_in_own
        self.lacks_schema = self.is_own and not has_schema
        self.lacks_usage = self.is_own and may_use is False
        if self.is_own:
            self._pin(f"'{SCHEMA}'")

    def _pin(self, literal: str) -> None:
        self._literal = literal
        self.setting = f"set_config('search_path', {literal}, true)"

    async def run(self, client: Client, statement: Statement) -> list[Any]:
        """Run a statement with this path, and return its rows."""
        if self.setting is None:
            return await client.run(statement)
        _, rows = await client.run_together([Statement(f"SELECT {self.setting}"), statement])
        return rows

    async def resolve(self, client: Client) -> None:
        """Find the schemas for ``qualified``, and give a direct connection the path for good.

        Each object is in the schema that was first when it was created.
        """
        rows = await self.run(client, Statement(_SCHEMAS, [texts(_RESOLVED)]))
        self._schemas = {name: schema for name, schema, _ in rows if schema is not None}
        self._first = rows[0][2]
        self.lacks_schema = False
        if self._present is None:
            return
        if self._present != self._literal:
            await client.run(Statement(f"SELECT set_config('search_path', {self._literal}, false)"))
        self.setting = None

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
