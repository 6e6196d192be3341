"""A store in an application's PostgreSQL database, with the manual's recipes as they are written."""

import asyncio
import re

import psycopg
import pytest
from sqlalchemy import MetaData

from tests.integration.state.stored import hosting, values
from tests.support import commands
from tests.support.databases import running
from tests.support.processes import ROOT
from tests.support.replication import sql
from tests.support.shop_database import ShopDatabase, recipe
from zmqagents.errors import StoreError

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SUPABASE = """
CREATE ROLE anon LOGIN; CREATE ROLE authenticated;
ALTER ROLE shop_admin SET search_path = "$user", public, extensions;
ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO anon, authenticated;
ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON FUNCTIONS TO anon, authenticated
"""
GRANT_EVERYWHERE = """
ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO anon; ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO anon;
ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO anon
"""
GRANTS = """
SELECT relname FROM pg_class WHERE relacl::text ~ 'anon|authenticated'
UNION SELECT proname FROM pg_proc WHERE proacl::text ~ 'anon|authenticated'
UNION SELECT nspname FROM pg_namespace WHERE nspacl::text ~ 'anon|authenticated'
"""


@pytest.fixture(scope="module")
def server():
    with running(ShopDatabase()) as server:
        yield server


@pytest.fixture
def db(server):
    server.reset()
    return server


async def count(url):
    """Start a host, and return how many have started on this store."""
    async with hosting(url) as add:
        return await add(1)


def in_schema(url, name):
    return f"{url}&options=-csearch_path%3D{name}"


def schemas_of_stores(db):
    found = sql(db.root_url, "SELECT schemaname FROM pg_tables WHERE tablename = 'zmqagents_data' ORDER BY 1")
    return [name for (name,) in found]


def assert_is_private(db, caplog):
    assert (schemas_of_stores(db), sql(db.root_url, GRANTS), caplog.messages) == (["zmqagents"], [], [])
    assert db.autogenerate(MetaData()) == []
    assert sql(db.admin_url, "SELECT proname FROM pg_proc WHERE pronamespace = 'public'::regnamespace") == []
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        sql(db.url_of("anon"), "TABLE zmqagents.zmqagents_records")


async def follow_advice(db, url):
    """Fail to start, and run the error's SQL as an administrator."""
    with pytest.raises(StoreError, match=" run:\n") as raised:
        await count(url)
    sql(db.admin_url, str(raised.value).partition("\n")[2])


async def test_processes_that_start_at_once_create_one_store_hidden_from_alembic_and_supabase(db, caplog):
    sql(db.admin_url, f"{SUPABASE}; {GRANT_EVERYWHERE}")
    await asyncio.gather(*(values(db.admin_url) for _ in range(4)))
    assert_is_private(db, caplog)
    assert await count(db.admin_url) == 1


async def test_schema_of_the_role_is_respected(db):
    sql(db.admin_url, "CREATE SCHEMA shop_admin")
    assert (await count(db.admin_url), schemas_of_stores(db)) == (1, ["shop_admin"])


async def test_role_that_may_create_no_schema_uses_public_without_the_grants(db):
    sql(db.admin_url, f"{SUPABASE}; GRANT CREATE ON SCHEMA public TO shop_admin")
    sql(db.root_url, "REVOKE CREATE ON DATABASE shop FROM shop_admin")
    await values(db.admin_url)
    assert (schemas_of_stores(db), sql(db.root_url, GRANTS)) == (["public"], [])


async def test_existing_store_stays_in_public_and_loses_the_grants(db):
    await count(in_schema(db.admin_url, "public"))
    sql(db.admin_url, f"{SUPABASE}; GRANT ALL ON ALL TABLES IN SCHEMA public TO anon, authenticated")
    assert (await count(db.admin_url), schemas_of_stores(db), sql(db.root_url, GRANTS)) == (2, ["public"], [])


async def test_role_that_cannot_revoke_the_grants_is_refused(db):
    await count(in_schema(db.admin_url, "public"))
    sql(db.admin_url, f"{SUPABASE}; CREATE ROLE worker LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO anon, worker")
    await follow_advice(db, db.url_of("worker"))
    assert (await count(db.url_of("worker")), sql(db.root_url, GRANTS)) == (2, [])


async def test_role_without_access_to_the_schema_creates_no_second_store(db):
    await count(db.admin_url)
    sql(db.admin_url, "CREATE ROLE worker LOGIN; GRANT CREATE ON SCHEMA public TO worker")
    await follow_advice(db, db.url_of("worker"))
    assert (await count(db.url_of("worker")), schemas_of_stores(db)) == (2, ["zmqagents"])


async def test_role_that_may_create_nothing_is_first_offered_one_line(db):
    sql(db.admin_url, "CREATE ROLE worker LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    with pytest.raises(StoreError) as raised:
        await count(db.url_of("worker"))
    sql(db.admin_url, re.match(".*?`(.*)`", str(raised.value))[1])
    assert (await count(db.url_of("worker")), schemas_of_stores(db)) == (1, ["zmqagents"])


async def test_stores_in_both_schemas_are_refused_until_the_url_names_one(db):
    await count(db.admin_url)
    await values(in_schema(db.admin_url, "public"))  # as release 0.13.0 does
    with pytest.raises(StoreError, match=r"both hold a store.*options=-csearch_path%3Dzmqagents"):
        await count(db.admin_url)
    assert [await count(in_schema(db.admin_url, name)) for name in ("zmqagents", "public")] == [2, 1]


async def test_commands_find_the_store_and_a_listing_creates_none(db):
    listed = await commands.run("state", "list", "--state", db.admin_url)
    assert (listed.status, "holds no data" in listed.stderr, schemas_of_stores(db)) == (1, True, [])
    await commands.run("state", "claim", "shop", "--state", db.admin_url)
    await count(db.admin_url)
    assert "counter/a" in (await commands.run("state", "list", "--state", db.admin_url)).stdout


async def test_moved_store_keeps_its_data_and_its_url(db, caplog):
    sql(db.admin_url, SUPABASE)
    await count(in_schema(db.admin_url, "public"))
    sql(db.admin_url, (ROOT / "examples/stores/move_out_of_public.sql").read_text())
    assert await count(db.admin_url) == 2
    assert_is_private(db, caplog)


async def test_new_role_creates_no_second_store_beside_one_in_public(db):
    await count(in_schema(db.admin_url, "public"))
    sql(db.admin_url, recipe("CREATE ROLE"))
    await follow_advice(db, db.store_url)
    assert await count(db.store_url) == 2


async def test_filter_keeps_alembic_from_dropping_the_tables_in_any_schema(db):
    sql(db.admin_url, recipe("CREATE ROLE") + "CREATE TABLE obsolete (id integer)")
    await values(db.store_url)
    await values(in_schema(db.admin_url, "public"))
    exec(recipe("def include_name"), env := {})
    assert db.autogenerate(MetaData(), include_schemas=True).count("remove_table") == 11
    assert db.autogenerate(MetaData(), include_schemas=True, include_name=env["include_name"]) == ["remove_table"]


@pytest.mark.parametrize("path", ["missing", "forbidden"])
async def test_first_start_without_a_usable_schema_says_so(db, path):
    sql(db.root_url, "CREATE SCHEMA forbidden")
    with pytest.raises(StoreError, match="names no schema that exists and that this role may use"):
        await count(in_schema(db.admin_url, path))


async def test_each_runtime_holds_one_connection_however_many_agents_commit(db):
    sql(db.admin_url, recipe("CREATE ROLE"))
    async with hosting(db.store_url) as add:
        await asyncio.gather(*(add(1, key=str(key)) for key in range(50)))
        assert len(sql(db.root_url, "SELECT pid FROM pg_stat_activity WHERE usename = 'zmqagents'")) == 1


async def test_password_is_rotated_without_a_restart(db, tmp_path):
    sql(db.admin_url, recipe("CREATE ROLE"))
    (file := tmp_path / "store").write_text("PASSWORD\n")
    url = recipe("password_file").split("'")[1].replace("db.example", db.host).replace("/run/secrets", str(tmp_path))
    async with hosting(url) as add:
        sql(db.admin_url, "ALTER ROLE zmqagents PASSWORD 'new'")
        assert await add(1) == 1
        file.write_text("new\n")
        assert sql(db.root_url, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'zmqagents'")
        assert await add(1) == 2
