"""An application's PostgreSQL database, to which the manual's recipes add a store."""

import re
from urllib.parse import quote

from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import NullPool, create_engine

from tests.support.databases import PostgresqlServer
from tests.support.processes import ROOT
from tests.support.replication import sql


def recipe(text):
    """The code block of the pages on stores that has this text."""
    pages = ("docs/state-stores.md", "docs/reference/state-stores.md", "examples/stores/README.md")
    blocks = re.findall(r"```\w+\n(.*?)```", "".join((ROOT / page).read_text() for page in pages), re.DOTALL)
    [block] = [block for block in blocks if text in block]
    return block


class ShopDatabase(PostgresqlServer):
    """As at a cloud provider, the administrator is no superuser. The store's role needs its password."""

    def __init__(self):
        super().__init__()
        (self.folder / "data/pg_hba.conf").write_text("local all zmqagents scram-sha-256\nlocal all all trust\n")
        self.host = quote(str(self.folder), safe="")
        self.root_url, self.admin_url, self.store_url = map(
            self.url_of, ("postgres", "shop_admin", "zmqagents:PASSWORD")
        )

    def url_of(self, login):
        return f"postgresql://{login}@/shop?host={self.folder}"

    def reset(self):
        sql(self._url, "DROP DATABASE IF EXISTS shop (FORCE)")
        sql(self._url, "DROP ROLE IF EXISTS zmqagents, anon, authenticated, worker, shop_admin")
        sql(self._url, "CREATE ROLE shop_admin LOGIN CREATEROLE")
        sql(self._url, "CREATE DATABASE shop OWNER shop_admin")

    def connect(self):
        return create_engine(self.admin_url.replace(":", "+psycopg:", 1), poolclass=NullPool).begin()

    def autogenerate(self, metadata, **options):
        """The operations that Alembic proposes."""
        with self.connect() as connection:
            context = MigrationContext.configure(connection, opts=options)
            return [operation for operation, *_ in compare_metadata(context, metadata)]
