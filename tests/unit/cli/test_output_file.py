"""``--output`` of ``keygen`` and ``state export``."""

import errno
import json
import os
import sqlite3
import stat
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.support.timeouts import DEADLINE_S
from zmqagents.cli.main import app
from zmqagents.cli.output_file import OutputFile
from zmqagents.cli.session import CommandError
from zmqagents.http import user_key
from zmqagents.keys import canonical_key, check_key, forwarder_key, make_key

posix = pytest.mark.skipif(sys.platform == "win32", reason="needs file modes, links and /dev")
EXPORT = ("state", "export", "--state", "sqlite:store/shop.db")
COMMANDS = [("keygen",), EXPORT]


def run(*arguments):
    return CliRunner().invoke(app, arguments)


def files():
    return sorted(path.name for path in Path().iterdir() if path.name != "store")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("store").mkdir()
    Path("store/rows").write_text("".join(f'{{"agent": "cart/{n}", "state": {{"n": {n}}}}}\n' for n in range(3)))
    assert run("state", "import", "store/rows", *EXPORT[2:]).exit_code == 0
    umask = os.umask(0)
    yield
    os.umask(umask)


def test_new_key_is_saved_and_not_printed():
    assert run("keygen", "--output", "key").output == ""
    key, end = Path("key").read_bytes().decode().split("\n")
    assert (check_key(key, "key"), end, files()) == (key, "", ["key"])


def test_converted_key_is_saved():
    Path("own").write_text("x" * 32)
    run("keygen", "--convert", "--cluster", "shop", "--key-file", "own", "--output", "key")
    assert Path("key").read_text() == canonical_key("x" * 32, "shop") + "\n"


@pytest.mark.parametrize("options", [(), ("--convert", "--key-file", "key"), ("--forwarder", "--key-file", "key")])
def test_cluster_key_is_never_overwritten(options):
    key = make_key()
    Path("key").write_text(key)
    done = run("keygen", *options, "--output", "key")
    assert (done.exit_code, Path("key").read_text(), files()) == (1, key, ["key"])
    assert "--output key exists" in done.stderr


def test_forwarder_keys_are_renewed_in_each_round_of_a_rotation():
    old, new = make_key(), make_key()
    for keys in ([old], [old, new], [new]):
        Path("key").write_text("\n".join(keys))
        assert run("keygen", "--forwarder", "--key-file", "key", "--output", "derived").exit_code == 0
        assert Path("derived").read_text().split() == [forwarder_key(key, "default") for key in keys]
    assert run("keygen", "--output", "derived").exit_code == 1


def test_key_that_appears_meanwhile_is_not_overwritten():
    with closing(OutputFile("key")) as file:
        Path("key").write_text("first")
        with pytest.raises(CommandError, match="exists"):
            file.save(replace=False)
    assert (Path("key").read_text(), files()) == ("first", ["key"])


def test_export_replaces_an_earlier_one():
    Path("backup").write_text("earlier")
    assert run(*EXPORT, "--output", "backup").output == ""
    assert (Path("backup").read_text(), files()) == (run(*EXPORT).stdout, ["backup"])


def test_copy_of_a_user_is_saved():
    Path("store/rows").write_text(json.dumps({"agent": f"cart/{user_key('ann', 'c')}", "state": {"n": 7}}))
    run("state", "import", "store/rows", *EXPORT[2:])
    assert run(*EXPORT, "--user", "ann", "--output", "copy").output == ""
    assert json.loads(Path("copy").read_text())["state"] == {"n": 7}


@posix
@pytest.mark.parametrize("command", COMMANDS)
def test_file_is_private(command):
    run(*command, "--output", "file")
    assert stat.S_IMODE(Path("file").stat().st_mode) == 0o600


@posix
def test_file_is_private_while_it_is_written():
    with closing(OutputFile("file")):
        assert [stat.S_IMODE(Path(name).stat().st_mode) for name in files()] == [0o600]


def test_full_disk_leaves_the_earlier_export(monkeypatch):
    def fail(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    Path("backup").write_text("earlier")
    monkeypatch.setattr(os, "fsync", fail)
    assert "--output backup can't be written: No space left" in run(*EXPORT, "--output", "backup").stderr
    assert (Path("backup").read_text(), files()) == ("earlier", ["backup"])


@pytest.mark.parametrize("options", [("--user", "nobody"), ("crat/",), ("--state", "sqlite:store/rows")])
def test_failed_export_leaves_the_earlier_one(options):
    Path("backup").write_text("earlier")
    assert run(*EXPORT, *options, "--output", "backup").exit_code == 1
    assert (Path("backup").read_text(), files()) == ("earlier", ["backup"])


def test_export_that_lacks_a_damaged_row_is_saved_beside_the_earlier_one():
    with closing(sqlite3.connect("store/shop.db")) as db, db:
        db.execute("UPDATE agents SET value = 'rubbish' WHERE key = 'cart/0'")
    Path("backup").write_text("earlier")
    done = run(*EXPORT, "--output", "backup")
    assert "backup.incomplete is complete except for these damaged rows: cart/0" in done.stderr
    assert (done.exit_code, Path("backup").read_text()) == (1, "earlier")
    assert Path("backup.incomplete").read_text() == run(*EXPORT).stdout


@posix
def test_link_stays_and_its_target_is_replaced():
    Path("backup").write_text("earlier")
    Path("latest").symlink_to("backup")
    run(*EXPORT, "--output", "latest")
    assert (Path("latest").is_symlink(), Path("backup").read_text()) == (True, run(*EXPORT).stdout)


@posix
@pytest.mark.parametrize("name", ["store/shop.db", "store/shop.db-wal", "store/shop.db-lock", "link"])
def test_store_is_not_overwritten_by_its_export(name):
    Path("link").symlink_to("store/shop.db")
    before = run(*EXPORT).stdout
    assert "is a file of the store itself" in run(*EXPORT, "--output", name).stderr
    assert run(*EXPORT).stdout == before


@posix
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    ("name", "problem"),
    [("absent/file", "does not exist"), ("store", "is a folder"), ("absent/", "is a folder"), ("pipe", "or a stream")],
)
def test_unusable_target_is_refused(command, name, problem):
    os.mkfifo("pipe")
    done = run(*command, "--output", name)
    assert (done.exit_code, done.stdout, files()) == (1, "", ["pipe"])
    assert problem in done.stderr


@posix
def test_log_behind_the_standard_output_is_not_replaced():
    Path("log").write_text("earlier")
    with Path("log").open("a") as log:
        command = [sys.executable, "-m", "zmqagents", *EXPORT, "--output", "/dev/stdout"]
        done = subprocess.run(command, stdout=log, stderr=subprocess.PIPE, text=True, timeout=DEADLINE_S, check=False)
    assert "omit --output" in done.stderr
    assert Path("log").read_text() == "earlier"


@pytest.mark.parametrize("command", COMMANDS)
def test_dash_is_the_standard_output(command):
    assert run(*command, "--output", "-").stdout
    assert files() == []
