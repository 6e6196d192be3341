"""A store in an application's PostgreSQL database, with the manual's recipes as they are written."""

import asyncio
import re

import psycopg
import pytest
from sqlalchemy import MetaData

from tests.integration.state.stored import hosting, values
from tests.support import commands
from tests.support.clusters import endpoint_of
from tests.support.databases import running
from tests.support.processes import ROOT
from tests.support.replication import sql
from tests.support.shop_database import ShopDatabase, recipe
from zmqagents.errors import StoreError

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SUPABASE = """
CREATE ROLE anon LOGIN; CREATE ROLE authenticated;
ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO anon, authenticated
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


def assert_is_private(db, caplog):
    assert not re.search("Supabase|schema", caplog.text)
    assert db.autogenerate(MetaData()) == []
    assert sql(db.admin_url, "SELECT proname FROM pg_proc WHERE pronamespace = 'public'::regnamespace") == []
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        sql(db.url_of("anon"), "TABLE zmqagents.zmqagents_records")


async def test_own_schema_hides_the_store_from_alembic_and_supabase(db, caplog):
    sql(db.admin_url, f"{SUPABASE}; {recipe('CREATE ROLE')}")
    assert await count(db.store_url) == 1
    assert_is_private(db, caplog)


async def test_moved_store_keeps_its_data_and_the_former_url_warns(db, caplog):
    sql(db.admin_url, SUPABASE)
    await count(db.admin_url)
    caplog.clear()
    sql(db.admin_url, recipe("CREATE ROLE") + (ROOT / "examples/stores/move_out_of_public.sql").read_text())
    assert await count(db.store_url) == 2
    assert_is_private(db, caplog)
    await count(db.admin_url)
    assert "connect as the role zmqagents" in caplog.text


async def test_new_role_creates_no_second_store_before_the_move(db):
    await count(db.admin_url)
    sql(db.admin_url, recipe("CREATE ROLE"))
    with pytest.raises(StoreError, match="Have an administrator run") as raised:
        await count(db.store_url)
    sql(db.admin_url, str(raised.value).partition("\n")[2])
    assert await count(db.store_url) == 2


async def test_filter_keeps_alembic_from_dropping_the_tables_in_any_schema(db):
    sql(db.admin_url, recipe("CREATE ROLE") + "CREATE TABLE obsolete (id integer)")
    await values(db.store_url)
    await values(db.admin_url)
    exec(recipe("def include_name"), env := {})
    assert db.autogenerate(MetaData(), include_schemas=True).count("remove_table") == 11
    assert db.autogenerate(MetaData(), include_schemas=True, include_name=env["include_name"]) == ["remove_table"]


async def test_log_and_doctor_warn_of_public_roles_until_they_are_revoked(db, cluster, caplog):
    sql(db.admin_url, SUPABASE)
    seed = endpoint_of(await cluster.host(state=db.admin_url))
    doctor = await commands.run("doctor", "--cluster", cluster.name, "--discovery", "none", "--seed", seed)
    assert re.search("warn +store privacy: .* as anon, authenticated", doctor.stdout)
    sql(db.admin_url, re.search("REVOKE .*", caplog.text)[0])
    restarted = await cluster.host(state=db.admin_url)
    assert (await restarted.stats()).store_exposed_to == []
    assert caplog.text.count("Supabase") == 1


@pytest.mark.parametrize("path", ["missing", "forbidden"])
async def test_first_start_without_a_usable_schema_says_so(db, path):
    sql(db.root_url, "CREATE SCHEMA forbidden")
    with pytest.raises(StoreError, match="names no schema that exists and that this role may use"):
        await count(f"{db.admin_url}&options=-csearch_path%3D{path}")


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
