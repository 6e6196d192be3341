"""Password files as editors and shells write them, against real servers."""

from __future__ import annotations

import logging
import traceback

import psycopg
import pytest
import redis
from psycopg.sql import SQL, Literal

from tests.contract.transports import eventually
from tests.integration.state.stored import values
from tests.support.databases import PostgresqlServer, RedisServer, running
from tests.support.replication import ClusterNode, Sentinel, TcpRedis, sql
from zmqagents.errors import StoreError

pytestmark = pytest.mark.integration

# The server's password, what the file has in its place, and the file's encoding.
AS_WRITTEN = [
    ("s3cret", "s3cret\n", "utf-8"),
    ('"s3cret"', '"s3cret"\n', "utf-8"),
    ("'s3cret' ", "'s3cret' \r\n", "utf-8"),
    (" s3cret  ", " s3cret  ", "utf-8"),
]
AS_INTENDED = [
    ("s3cret", "s3cret\r\n", "utf-8-sig"),
    ("s3crét", "s3crét\r\n", "utf-16"),
    ("s3cret", "s3cret\r\n", "utf-16-le"),
    ("s3cret", "s3cret \t\n\n", "utf-8"),
    ("s3cret", '"s3cret" \r\n', "utf-8"),
    ("s3cret", "'s3cret'\r\n", "utf-16"),
    ("s3cret ", '"s3cret "\n', "utf-8"),
    ('"s3cret" ', '"s3cret" \r\n', "utf-16"),
    ('"s3cret"', '"s3cret" \r\n', "utf-8-sig"),
]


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

    @pytest.mark.parametrize(
        ("password", "content"),
        [(password.encode(), text.encode(encoding)) for password, text, encoding in AS_WRITTEN]
        + [(binary, binary + b"\n") for binary in (b"\xff\xfes3cret.", b"s3cr\xe9t", b"\xef\xbb\xbfs3cret")],
    )
    async def test_literal_password_is_tried_first(self, admin, url, file, password, content):
        self.set_password(admin, password)
        file.write_bytes(content)
        assert await values(url) == {}
        assert admin.acl_log() == []

    @pytest.mark.parametrize(("password", "text", "encoding"), AS_INTENDED)
    async def test_intended_password_is_accepted(self, admin, url, file, password, text, encoding):
        self.set_password(admin, password.encode())
        file.write_bytes(text.encode(encoding))
        assert await values(url) == {}

    async def test_error_for_a_wrong_password_names_the_file(self, admin, url, file, caplog):
        self.set_password(admin, b"another")
        file.write_text('"s3cret" \n', encoding="utf-8-sig")
        assert f"with the password file {file}: invalid username-password pair" in await refusal(url, caplog)

    async def test_password_in_place_of_the_path_is_not_shown(self, server, caplog):
        url = f"{server.url}?password_file=s3cret7Hq2Zp9Lx4Vb8"
        assert "the password file *** can't be read: No such file" in await refusal(url, caplog)

    async def test_sentinel_and_primary_each_have_their_own_file(self, file, caplog):
        file.write_text('"s3cret" \r\n', encoding="utf-16")
        (other := file.with_name("sentinel")).write_text("s3cret-too\r\n", encoding="utf-8-sig")
        with running(TcpRedis()) as primary, running(Sentinel(primary)) as sentinel:
            primary.ask("ACL SETUSER", "shop", "on", ">s3cret", "~*", "+@all")
            sentinel.ask("ACL SETUSER", "shop", "on", ">s3cret-too", "+@all")
            url = f"redis+sentinel://127.0.0.1:{sentinel.port}/shop?username=shop&sentinel_username=shop"
            url += f"&password_file={file}&sentinel_password_file={other}"
            assert await values(url) == {}
            other.write_text("s3cret-wrong")
            assert f"file {other}: No master found for 'shop' : 127.0.0.1:{sentinel.port}" in await refusal(url, caplog)

    async def test_cluster_is_discovered_with_the_intended_password(self, file):
        file.write_text('"s3cret" \r\n', encoding="utf-16")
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

    def refused_logins(self, server):
        return (server.folder / "log").read_text().count("password authentication failed")

    @pytest.mark.parametrize(("password", "text", "encoding"), AS_WRITTEN)
    async def test_literal_password_is_tried_first(self, server, url, file, password, text, encoding):
        self.set_password(server, password)
        file.write_bytes(f"*:*:*:shop:{text}".encode(encoding))
        before = self.refused_logins(server)
        assert await values(url) == {}
        assert self.refused_logins(server) == before

    @pytest.mark.parametrize(("password", "text", "encoding"), [*AS_INTENDED, ("s3:cr\\et", r"s3\:cr\\et ", "utf-16")])
    async def test_intended_password_is_accepted(self, server, url, file, password, text, encoding):
        self.set_password(server, password)
        file.write_bytes(f"{server.folder}:5432:postgres:shop:{text}".encode(encoding))
        assert await values(url) == {}

    @pytest.mark.parametrize("variable", ["PGPASSFILE", "HOME"])
    async def test_quoted_line_is_accepted_in_the_file_of_the_environment(self, server, file, monkeypatch, variable):
        self.set_password(server, "s3cret")
        file = file.rename(file.with_name(".pgpass"))
        file.write_bytes(b'# by echo in cmd.exe\r\n"*:*:*:other:wrong" \r\n"*:*:*:shop:s3cret" \r\n')
        monkeypatch.setenv(variable, str(file if variable == "PGPASSFILE" else file.parent))
        assert await values(f"postgresql://shop@/postgres?host={server.folder}") == {}

    @pytest.mark.parametrize("hosts", ["{up},{down}", "{down},{up}"])
    async def test_each_host_gets_its_own_password(self, server, file, hosts):
        self.set_password(server, "s3cret")
        file.write_text(f"{file.parent}:*:*:*:wrong\n{server.folder}:*:*:*:s3cret\n", encoding="utf-16")
        hosts = hosts.format(up=server.folder, down=file.parent)
        before = self.refused_logins(server)
        assert await values(f"postgresql://shop@/postgres?host={hosts}&passfile={file}") == {}
        assert self.refused_logins(server) == before

    @pytest.mark.parametrize("login", ["/elsewhere:*:*:*", "localhost:*:*:*", "*:1:*:*", "*:*:other:*", "*:*:*:other"])
    async def test_password_of_another_login_is_not_sent(self, server, url, file, caplog, login):
        self.set_password(server, "s3cret")
        file.write_text(f"{login}:s3cret\n", encoding="utf-16")
        assert "no password supplied" in await refusal(url, caplog)

    async def test_file_that_others_can_read_is_ignored_as_by_libpq(self, server, url, file, caplog):
        self.set_password(server, "s3cret")
        file.write_text("*:*:*:*:s3cret\n", encoding="utf-16")
        file.chmod(0o644)
        assert "no password supplied" in await refusal(url, caplog)

    @pytest.mark.parametrize("password", ["s3cret", '"s3cret"'])
    async def test_wrong_reading_does_not_hide_the_real_fault(self, server, url, file, caplog, password):
        self.set_password(server, password)
        file.write_text('*:*:*:*:"s3cret"\n')
        assert 'database "absent" does not exist' in await refusal(url.replace("/postgres?", "/absent?"), caplog)

    @pytest.mark.parametrize(
        ("password", "text", "encoding"), [*AS_WRITTEN, *AS_INTENDED, ("db:1/?a=%2F&\\", "db:1/?a=%2F&\\\n", "utf-8")]
    )
    async def test_mounted_secret_holds_only_the_password(self, server, url, file, password, text, encoding):
        self.set_password(server, password)
        file.write_bytes(text.encode(encoding))
        file.chmod(0o444)
        assert await values(url.replace("passfile", "password=outdated&password_file")) == {}

    @pytest.mark.parametrize(
        ("text", "reason"), [('"s3cret"', "authentication failed"), ("", "no password"), ("s3cret\0", "not text")]
    )
    async def test_error_for_a_wrong_secret_names_the_file(self, server, url, file, caplog, text, reason):
        self.set_password(server, "another")
        file.write_text(text)
        error = await refusal(url.replace("passfile", "password_file"), caplog)
        assert reason in error.partition(f"with the password file {file}:")[2]

    async def test_password_in_place_of_the_path_is_not_shown(self, url, caplog):
        assert "file *** can't be read: No such" in await refusal(f"{url}&password_file=s3cret7Hq2Zp9Lx4Vb8", caplog)
