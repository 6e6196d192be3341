"""Valid values of the state store setting, and the errors for invalid ones."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.twins.store import MemoryStore
from zmqagents.config import RuntimeConfig
from zmqagents.errors import ConfigError, StoreError
from zmqagents.state import Store, default_url, describe_store, open_store
from zmqagents.state.sqlite import SqliteStore


def path_of(store: Store) -> Path:
    engine = store._store  # type: ignore[attr-defined]
    assert isinstance(engine, SqliteStore)
    return engine._path


@pytest.mark.parametrize(
    ("url", "path"),
    [
        ("sqlite:///var/lib/shop.db", "/var/lib/shop.db"),
        ("sqlite:////var/lib/shop.db", "/var/lib/shop.db"),
        ("sqlite:/var/lib/shop.db?synchronous=normal", "/var/lib/shop.db"),
        ("sqlite:///var/a%20shop%3F#1.db", "/var/a shop?#1.db"),
        ("sqlite:shop.db", "{here}/shop.db"),
        ("sqlite:data/shop.db", "{here}/data/shop.db"),
        ("sqlite:///./shop.db", "{here}/shop.db"),
        ("sqlite:///../shop.db", "{here}/../shop.db"),
        (" sqlite+aiosqlite:///~/shop.db ", "{home}/shop.db"),
        ("sqlite:///home/ann@corp/shop.db \n", "/home/ann@corp/shop.db"),
        ("sqlite:~/shop.db", "{home}/shop.db"),
    ],
)
def test_sqlite_url_names_a_file(url: str, path: str) -> None:
    assert str(path_of(open_store(url))) == path.format(here=Path.cwd(), home=Path.home())


@pytest.mark.parametrize(
    ("state", "text"),
    [
        ("", "write sqlite:///absolute/path.db"),
        ("shop.db", "write sqlite:///absolute/path.db"),
        ("mysql://me:secret@db/shop", r"'mysql://db/shop': write sqlite:.*redis://.*postgresql://"),
        ("sqlite://shop.db", "write sqlite:///absolute/path.db or sqlite:relative/path.db"),
        ("sqlite:///:memory:", "pass state=None"),
        ("redis://one,two/0", "for several hosts"),
        ("redis://:secret@db?allow_data_loss=maybe", "write allow_data_loss=true, or remove that option"),
        ("redis+sentinel://one,two", "name the monitored primary"),
        ("postgresql+psycopg://db/shop?replicas=all", "number of replicas"),
        ("sqlite:", "write sqlite:///absolute"),
        ("sqlite:///var/lib/", "write sqlite:///absolute"),
        ("sqlite:shop.db?synchronous=off", r"\?synchronous=full or \?synchronous=normal"),
        ("sqlite:shop.db?cache=shared", r"\?synchronous=full or \?synchronous=normal"),
        ("redis://:secret@db/0?retries=3", r"'redis://db/0': .*retries.*options are those of redis.asyncio.Connection"),
        ("redis://db:secret/0", r"'redis://\.\.\.': write scheme://user:password@host:port"),
        ("postgresql://me:secret@db/shop?color=red", r"'postgresql://db/shop': .*color"),
        ("postgresql://me:secret@db/shop?schema=public", "ALTER ROLE ... SET search_path"),
        ("postgresql://db/shop?password=secret&ssl=1", "write one sslmode="),
        ("postgresql://db/shop?ssl=secret", "write one sslmode="),
        ("postgresql://db/shop?sslmode=verify-full&ssl=require", "write one sslmode="),
        ("postgresql://db/shop?ssl=require&sslmode=disable", "write one sslmode="),
        ("postgresql://db/shop?ssl=true&ssl=disable", "write one sslmode="),
        ("postgresql://db/shop?requiressl=1&ssl=prefer", "write one sslmode="),
        ("host=db password=secret", "instead of key=value pairs, write postgresql://"),
        ("valkeys://:secret@db?ssl=false", "write rediss:// for TLS"),
        ("redis://db?ssl=true&ssl=false", "write rediss:// for TLS"),
        ("unix:///run/redis?ssl=true", "write rediss:// for TLS"),
        ("redis://db?ssl_cert_reqs=CERT_REQUIRED", "ssl_cert_reqs"),
        ("rediss://:secret@db?ssl_cert_reqs=maybe", "maybe; the options are those of"),
        (7, "pass a store of your own"),
        (dict, "pass a store of your own"),
    ],
)
def test_invalid_state_is_an_error_that_suggests_a_fix(state: str, text: str) -> None:
    with pytest.raises(ConfigError, match=text) as raised:
        open_store(state)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("state", "text"),
    [
        ("sqlite:///var/lib/shop.db?synchronous=normal", "sqlite:///var/lib/shop.db"),
        ("sqlite:shop.db", "sqlite:shop.db"),
        ("rediss://me:secret@db:6380/1?password=secret", "rediss://db:6380/1"),
        ("postgresql://me:secret@a:1,b:2/shop?sslpassword=secret", "postgresql://a:1,b:2/shop"),
        (MemoryStore, "MemoryStore"),
        (MemoryStore(), "MemoryStore"),
    ],
)
def test_description_of_a_store_has_no_secrets(state: str | Store | type[Store], text: str) -> None:
    assert describe_store(state) == text


@pytest.mark.parametrize("scheme", ["redis", "postgresql", "mysql", "sqlite"])
@pytest.mark.parametrize("password", ["sec/ret", "sec?ret", "sec#ret", "sec@ret"])
def test_password_that_was_not_escaped_is_in_no_error(scheme: str, password: str) -> None:
    """Its end stands where a port, a host or a path would."""
    with pytest.raises(ConfigError) as raised:
        open_store(f"{scheme}://ann:{password}@db/x")
    assert not re.search("sec|ret", str(raised.value))


def test_password_is_not_in_the_text_of_the_settings() -> None:
    assert "secret" not in repr(RuntimeConfig(state="redis://:secret@db"))


def test_default_is_a_file_for_each_cluster_in_the_folder_of_states(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "my states"))
    assert path_of(open_store(default_url("shop"))) == tmp_path / "my states/zmqagents/shop.db"
    assert path_of(open_store(default_url("../a%b?"))).parent == tmp_path / "my states/zmqagents"


async def test_custom_store_is_accepted_as_instance_or_class() -> None:
    engine = MemoryStore()
    await open_store(engine).claim(["cart/1"])
    assert set(engine.data.rows) == {"cart/1"}
    await open_store(MemoryStore).claim(["cart/1"])


def test_open_store_is_used_unchanged() -> None:
    store = open_store(MemoryStore)
    assert open_store(store) is store


@pytest.mark.parametrize(
    ("url", "package", "extra"), [("redis://db", "redis", "redis"), ("postgres://db", "psycopg", "postgresql")]
)
def test_missing_extra_is_named(url: str, package: str, extra: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, package, None)
    monkeypatch.delitem(sys.modules, f"zmqagents.state.{extra}", raising=False)
    with pytest.raises(StoreError, match=rf"{package}.*pip install .*\[{extra}\]'"):
        open_store(url)


@pytest.mark.parametrize(("url", "name"), [("sqlite:///.{}/shop.db", "shop.db"), ("sqlite://{}/shop.db ", "shop.db ")])
def test_url_whose_data_is_in_another_file_is_refused_with_that_files_url(url, name, tmp_path):
    assert path_of(open_store(url.format(tmp_path))) != tmp_path / name
    (tmp_path / name).touch()
    with pytest.raises(ConfigError, match="an earlier release has stored") as caught:
        open_store(url.format(tmp_path))
    assert path_of(open_store(re.search(r"data in (\S+)\. ", str(caught.value))[1])) == tmp_path / name


def test_file_named_memory_is_not_overlooked(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ":memory:").touch()
    with pytest.raises(ConfigError, match=r"data in sqlite:///.*/%3Amemory%3A\. "):
        open_store("sqlite::memory:")


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ('"redis://:s3cret@db"', "state starts with a quote"),
        ("psql 'postgresql://me:s3cret@db/shop'", "write sqlite:"),
        ("redis://:s3cret@db/shop", "numbers, not names. Write /0"),
        ("redis+sentinel://:s3cret@db/service/shop", "numbers, not names. Write /0"),
    ],
)
def test_url_is_refused_rather_than_guessed(url, problem):
    with pytest.raises(ConfigError, match=problem) as caught:
        open_store(url)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    ("url", "options"),
    [
        ("postgresql+asyncpg://db/shop?ssl=require&prepared_statement_cache_size=0", {"sslmode": "require"}),
        ("postgres://db/shop?pgbouncer=true&sslmode=verify-ca&supa=base-pooler.x", {"sslmode": "verify-ca"}),
        ("postgres://me:a&ssl=allow@db/shop?ssl=allow", {"sslmode": "allow", "password": "a&ssl=allow"}),
        ("postgres://db/shop?ssl=true&sslmode=verify-full", {"sslmode": "verify-full"}),
        ("postgresql://me:pw@%2Fcloudsql%2Fshop%3Aeu-1%3Adb/shop", {"host": "/cloudsql/shop:eu-1:db"}),
        ("postgresql:///shop?host=/cloudsql/shop:eu-1:db&user=me@shop.iam", {"user": "me@shop.iam"}),
    ],
)
def test_postgresql_url_of_another_client_keeps_its_meaning(url, options):
    assert conninfo_to_dict(open_store(url).engine._options).items() >= {"dbname": "shop", **options}.items()


@pytest.mark.parametrize(
    ("url", "meaning"),
    [
        ("valkey://db/1", "redis://db/1"),
        ("valkeys+cluster://one,two", "rediss+cluster://one,two"),
        ("redis+sentinel://one/shop?ssl=True&replicas=1", "rediss+sentinel://one/shop?replicas=1"),
        ("redis://db?ssl=false", "redis://db"),
        ("rediss://db?ssl=", "rediss://db"),
        ("rediss://db?ssl_cert_reqs=CERT_NONE", "rediss://db?ssl_cert_reqs=none"),
    ],
)
def test_redis_url_of_another_client_keeps_its_meaning(url, meaning):
    assert vars(open_store(url).engine._topology) == vars(open_store(meaning).engine._topology)


@pytest.mark.parametrize("path", ["absent.db", "absent/shop.db", ".absent/shop.db"])
def test_relative_path_of_sqlalchemy_is_refused_with_both_spellings(path):
    with pytest.raises(ConfigError, match=rf"write sqlite:{path}\. .* write sqlite:////{path}$"):
        open_store(f"sqlite+aiosqlite:///{path}")


def test_existing_file_in_the_root_folder_keeps_its_path(monkeypatch):
    monkeypatch.setattr("os.path.lexists", lambda path: path == Path("/absent.db").absolute())
    assert path_of(open_store("sqlite:///absent.db")) == Path("/absent.db").absolute()


def test_quoted_path_is_refused_unless_that_file_exists(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="remove the quotes around the path"):
        open_store("sqlite:'shop.db'")
    (tmp_path / "'shop.db'").touch()
    assert path_of(open_store("sqlite:'shop.db'")) == tmp_path / "'shop.db'"


def test_unambiguous_path_and_existing_volume_are_accepted(tmp_path):
    for path in ("////absent/shop.db", "///./absent/shop.db", "absent/shop.db", "///C:/x.db", f"//{tmp_path}/new/x.db"):
        open_store(f"sqlite:{path}")
