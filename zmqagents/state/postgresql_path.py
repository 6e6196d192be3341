"""Pins the schemas in which the PostgreSQL store finds its tables.

A pooler in transaction mode passes on what another client has set for its session, and pg_dump leaves an empty
``search_path``. Qualified names alone don't help, since the released functions name their tables without a schema. So
each transaction sets the path that the store has found when it first connected.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from zmqagents.state.postgresql_client import Client, Statement, texts

# If it is empty on this connection, the one that the role, the database or the URL have given it counts.
_CONFIGURED = """
SELECT quote_literal(CASE WHEN setting IN ('', '""') THEN reset_val ELSE setting END)
FROM pg_catalog.pg_settings WHERE name = 'search_path'
"""

_SCHEMAS = """
SELECT name, coalesce(
    (SELECT pronamespace FROM pg_catalog.pg_proc WHERE oid = to_regproc(name)),
    (SELECT relnamespace FROM pg_catalog.pg_class WHERE oid = to_regclass(name))
)::regnamespace::text, quote_ident(current_schema)
FROM unnest($1) AS given, convert_from(given, 'UTF8') AS name
"""

_RESOLVED = [f"zmqagents_{name}" for name in ("data", "sessions", "claim", "commit", "forget", "reinstate", "transact")]


@dataclass
class SearchPath:
    """That of one store."""

    setting: str
    """An expression that sets it until the transaction ends."""
    _schemas: dict[str, str] = field(default_factory=dict)
    _first: str = ""

    @classmethod
    async def of(cls, client: Client) -> SearchPath:
        """Raises psycopg's errors, as ``resolve`` does."""
        [(literal,)] = await client.run(Statement(_CONFIGURED))
        return cls(f"set_config('search_path', {literal}, true)")

    @property
    def statement(self) -> Statement:
        """Precedes any other in a transaction."""
        return Statement(f"SELECT {self.setting}")

    async def resolve(self, client: Client) -> None:
        """Find the schemas for ``qualified``. Each release has created its part in the one that was first then."""
        _, rows = await client.run_together([self.statement, Statement(_SCHEMAS, [texts(_RESOLVED)])])
        self._schemas = {name: schema for name, schema, _ in rows if schema is not None}
        self._first = rows[0][2]

    def qualified(self, name: str) -> str:
        """For a statement that sets the path itself, and so is parsed without it."""
        return f"{self._schemas[name]}.{name}" if name in self._schemas else name

    def surprise(self) -> str | None:
        """Says so if the tables are not where they would be created."""
        found = self._schemas.get("zmqagents_data", self._first)
        if found == self._first:
            return None
        return (
            f"uses the tables in the schema {found}, although its search_path begins with {self._first}. For a store of"
            f" its own, remove {found} from the search_path; to share that one, put it first"
        )
