"""Password files as editors and shells write them, against real servers."""

from __future__ import annotations

import logging
import traceback

import psycopg
import pytest
import redis
from psycopg.sql import SQL, Literal

from tests.contract.transports import eventually
from tests.integration.state.stored import opened, values
from tests.support.databases import PostgresqlServer, RedisServer, running
from tests.support.replication import ClusterNode, Sentinel, TcpRedis, sql
from zmqagents.errors import StoreError

pytestmark = pytest.mark.integration

# The server's password, what the file has in its place, and the file's encoding.
AS_WRITTEN = [
    ("s3cret", "s3cret\n", "utf-8"),
    ("s3crét", "s3crét\r\n", "utf-8-sig"),
    ('"s3cret"', '"s3cret"\n', "utf-8"),
    ("'s3cret' ", "'s3cret' \r\n", "utf-8"),
    (" s3cret  ", " s3cret  ", "utf-8"),
]
UTF_16 = ["utf-16", "utf-16-le"]


@pytest.fixture
def file(tmp_path_factory):
    path = tmp_path_factory.mktemp("login") / "file"
    path.touch(0o600)
    return path


async def refusal(url, caplog):
    """The error's text. Neither its traceback nor the log has the password."""
    with caplog.at_level(logging.DEBUG), pytest.raises(StoreError) as raised:
        await values(url)
    assert "s3cret" not in caplog.text + "".join(traceback.format_exception(raised.value))
    return str(raised.value)


class TestRedis:
    @pytest.fixture(scope="class")
    @classmethod
    def server(cls):
        with running(RedisServer()) as server:
            yield server

    @pytest.fixture
    def admin(self, server):
        with redis.Redis.from_url(server.url) as admin:
            admin.acl_log_reset()
            yield admin

    @pytest.fixture
    def url(self, server, file):
        return f"{server.url}?username=shop&password_file={file}"

    def set_password(self, admin, password):
        admin.execute_command("ACL SETUSER", "shop", "reset", "on", b">" + password, "~*", "+@all")

    @pytest.mark.parametrize(("password", "text", "encoding"), AS_WRITTEN)
    async def test_password_is_the_text_without_its_line_ending(self, admin, url, file, password, text, encoding):
        self.set_password(admin, password.encode())
        file.write_bytes(text.encode(encoding))
        assert await values(url) == {}
        assert admin.acl_log() == []

    async def test_error_for_a_password_in_quotes_names_the_file(self, admin, url, file, caplog):
        self.set_password(admin, b"s3cret")
        file.write_text('"s3cret"\n')
        error = await refusal(url, caplog)
        assert f"password file {file}, in which quotes and spaces count: invalid username-password pair" in error

    @pytest.mark.parametrize("encoding", UTF_16)
    async def test_utf_16_is_refused_before_any_login(self, admin, url, file, caplog, encoding):
        self.set_password(admin, b"s3cret")
        file.write_text("s3cret", encoding=encoding)
        assert "iconv -f UTF-16" in await refusal(url, caplog)
        assert admin.acl_log() == []

    async def test_rotated_password_serves_the_next_connection(self, admin, url, file):
        self.set_password(admin, b"s3cret")
        file.write_text("s3cret\n")
        async with opened(url) as store:
            await store.rows("", "", 1)
            self.set_password(admin, b"s3cret-too")
            file.write_text("s3cret-too\n")
            assert admin.client_kill_filter(user="shop")
            assert await store.rows("", "", 1) == []

    async def test_password_in_place_of_the_path_is_not_shown(self, server, caplog):
        url = f"{server.url}?password_file=s3cret7Hq2Zp9Lx4Vb8"
        assert "the password file *** can't be read: No such file" in await refusal(url, caplog)

    async def test_sentinel_and_primary_each_have_their_own_file(self, file, caplog):
        file.write_bytes(b"s3cret\r\n")
        (other := file.with_name("sentinel")).write_text("s3cret-too\r\n", encoding="utf-8-sig")
        with running(TcpRedis()) as primary, running(Sentinel(primary)) as sentinel:
            primary.ask("ACL SETUSER", "shop", "on", ">s3cret", "~*", "+@all")
            sentinel.ask("ACL SETUSER", "shop", "on", ">s3cret-too", "+@all")
            url = f"redis+sentinel://127.0.0.1:{sentinel.port}/shop?username=shop&sentinel_username=shop"
            url += f"&password_file={file}&sentinel_password_file={other}"
            assert await values(url) == {}
            other.write_text("s3cret-wrong")
            error = (await refusal(url, caplog)).partition(f"with the password file {other}")[2]
            assert f"No master found for 'shop' : 127.0.0.1:{sentinel.port}" in error

    async def test_cluster_is_discovered_with_the_password_file(self, file):
        file.write_bytes(b"s3cret\r\n")
        with running(ClusterNode()) as node:
            node.ask("CLUSTER", "ADDSLOTSRANGE", 0, 16_383)
            node.ask("ACL SETUSER", "shop", "on", ">s3cret", "~*", "+@all")
            await eventually(lambda: node.ask("CLUSTER INFO")["cluster_state"] == "ok", "the cluster is up")
            assert await values(f"redis+cluster://127.0.0.1:{node.port}?username=shop&password_file={file}") == {}


class TestPostgresql:
    @pytest.fixture(scope="class")
    @classmethod
    def server(cls):
        server = PostgresqlServer()
        (server.folder / "data/pg_hba.conf").write_text("local all postgres trust\nlocal all all scram-sha-256\n")
        with running(server):
            sql(server._url, "CREATE ROLE shop LOGIN SUPERUSER")
            yield server

    @pytest.fixture
    def url(self, server, file):
        return f"postgresql://shop@/postgres?host={server.folder}&passfile={file}"

    def set_password(self, server, password):
        with psycopg.connect(server._url) as db:
            db.execute(SQL("ALTER ROLE shop PASSWORD {}").format(Literal(password)))

    @pytest.mark.parametrize("variable", ["PGPASSFILE", "HOME"])
    async def test_libpq_finds_its_own_file(self, server, file, monkeypatch, variable):
        self.set_password(server, "s3cret")
        file = file.rename(file.with_name(".pgpass"))
        file.write_bytes(b"*:*:*:other:wrong\r\n*:*:*:shop:s3cret\r\n")
        monkeypatch.setenv(variable, str(file if variable == "PGPASSFILE" else file.parent))
        assert await values(f"postgresql://shop@/postgres?host={server.folder}") == {}

    @pytest.mark.parametrize("hosts", ["{up},{down}", "{down},{up}"])
    async def test_each_host_gets_its_own_password(self, server, file, hosts):
        self.set_password(server, "s3cret")
        file.write_text(f"{file.parent}:*:*:*:wrong\n{server.folder}:*:*:*:s3cret\n")
        hosts = hosts.format(up=server.folder, down=file.parent)
        assert await values(f"postgresql://shop@/postgres?host={hosts}&passfile={file}") == {}

    @pytest.mark.parametrize(
        ("password", "text", "encoding"), [*AS_WRITTEN, ("db:1/?a=%2F&\\", "db:1/?a=%2F&\\\n", "utf-8")]
    )
    async def test_mounted_secret_holds_only_the_password(self, server, url, file, password, text, encoding):
        self.set_password(server, password)
        file.write_bytes(text.encode(encoding))
        file.chmod(0o444)
        assert await values(url.replace("passfile", "password=outdated&password_file")) == {}

    @pytest.mark.parametrize(("text", "reason"), [('"s3cret"', "authentication failed"), ("", "no password")])
    async def test_error_for_a_wrong_secret_names_the_file(self, server, url, file, caplog, text, reason):
        self.set_password(server, "s3cret")
        file.write_text(text)
        error = await refusal(url.replace("passfile", "password_file"), caplog)
        assert reason in error.partition(f"with the password file {file},")[2]

    @pytest.mark.parametrize("encoding", UTF_16)
    async def test_utf_16_is_refused(self, url, file, caplog, encoding):
        file.write_text("s3cret", encoding=encoding)
        assert "iconv -f UTF-16" in await refusal(url.replace("passfile", "password_file"), caplog)

    @pytest.mark.parametrize(("option", "prefix"), [("password_file", ""), ("passfile", "*:*:*:shop:")])
    async def test_rotated_password_serves_the_next_connection(self, server, url, file, option, prefix):
        self.set_password(server, "s3cret")
        file.write_text(f"{prefix}s3cret\n")
        async with opened(url.replace("passfile", option)) as store:
            await store.rows("", "", 1)
            self.set_password(server, "s3cret-too")
            file.write_text(f"{prefix}s3cret-too\n")
            sql(server._url, "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = 'shop'")
            assert await store.rows("", "", 1) == []

    async def test_password_in_place_of_the_path_is_not_shown(self, url, caplog):
        assert "file *** can't be read: No such" in await refusal(f"{url}&password_file=s3cret7Hq2Zp9Lx4Vb8", caplog)
