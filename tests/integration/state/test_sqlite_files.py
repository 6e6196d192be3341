"""An SQLite file that other programs use too."""

import os
import sqlite3
from contextlib import closing

import pytest

from tests.integration.state.stored import hosting, live_row, opened
from zmqagents.errors import StoreError
from zmqagents.state import sqlite_file

pytestmark = pytest.mark.integration


@pytest.fixture
def file(tmp_path):
    return tmp_path / "shop.db"


@pytest.fixture
def application(file):
    with closing(sqlite3.connect(file, isolation_level=None)) as connection:
        yield connection


@pytest.mark.parametrize("version", [0, 1, 7])
async def test_application_keeps_the_user_version_of_its_file(file, application, version):
    application.executescript(f"CREATE TABLE orders (id); PRAGMA user_version = {version}")
    for starts in (1, 2):
        async with hosting(f"sqlite://{file}") as add:
            assert await add(1) == starts
        assert application.execute("PRAGMA user_version").fetchone() == (version + starts - 1,)
        application.execute(f"PRAGMA user_version = {version + starts}")


async def test_newer_layout_in_the_file_of_an_application_is_refused(file, application):
    application.execute("CREATE TABLE orders (id)")
    async with hosting(f"sqlite://{file}"):
        application.execute("UPDATE zmqagents_layout SET layout = 2")
    with pytest.raises(StoreError, match="from a newer zmqagents"):
        async with hosting(f"sqlite://{file}"):
            pass


async def test_log_shrinks_after_a_long_reader(file, application, monkeypatch):
    monkeypatch.setattr(sqlite_file, "_MAX_IDLE_LOG_BYTES", 1 << 20)
    log = file.with_name("shop.db-wal")
    async with opened(f"sqlite://{file}") as store:
        write = await live_row(store, "a/1")
        application.executescript("BEGIN; SELECT * FROM agents")
        for _ in range(6):
            await write(os.urandom(1 << 20))
        assert log.stat().st_size > 6 << 20
        application.execute("END")
        for _ in range(3):
            await write(os.urandom(10))
        assert log.stat().st_size <= 1 << 20
