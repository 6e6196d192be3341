"""What ``zmqagents dev`` takes for an edit, and how it shortens tracebacks."""

import asyncio
import json
import os
import py_compile
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.timeouts import DEADLINE_S
from zmqagents.devserver.sources import Sources
from zmqagents.errors import ConfigError
from zmqagents.runner.control import Footprint
from zmqagents.runner.env_file import load_env_file
from zmqagents.runner.footprint import stamp_of
from zmqagents.runner.tracebacks import folded


def write(path, text="a"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


async def edits_of(folder, change, footprint=None):
    edits = []
    footprint = footprint or Footprint()
    sources = Sources(folder, lambda: footprint, edits.extend)
    change()
    await sources.look()
    await sources.look()
    return [path.as_posix() for path in edits]


@pytest.mark.parametrize(
    "name",
    [".venv/a.py", "env/lib/a.py", ".zmqagents/dev.db", ".git/a.py", "node_modules/a.py", "out.json", ".#app.py"],
)
async def test_file_is_ignored(tmp_path, name):
    write(tmp_path / "env/pyvenv.cfg")
    assert await edits_of(tmp_path, lambda: write(tmp_path / name)) == []


async def test_new_and_deleted_sources_are_reported_once(tmp_path):
    write(tmp_path / "shop/old.py")
    rename = (tmp_path / "shop/old.py").rename
    assert await edits_of(tmp_path, lambda: rename(tmp_path / "new.py")) == ["new.py", "shop/old.py"]


async def test_file_that_was_read_counts_unless_the_application_writes_it(tmp_path):
    files = [tmp_path / name for name in (".env", "ledger.json", "generated.py")]
    footprint = Footprint(read={str(one): stamp_of(str(one)) for one in files[:2]}, written=set(map(str, files[1:])))
    assert await edits_of(tmp_path, lambda: list(map(write, files)), footprint) == [".env"]


@pytest.mark.parametrize("name", [".env", "src/.env"])
async def test_env_file_counts_when_it_appears(tmp_path, name):
    assert await edits_of(tmp_path, lambda: write(tmp_path / name)) == [name]


async def test_named_env_file_counts_also_outside_the_project(tmp_path):
    (tmp_path / "project").mkdir()
    edits, file = asyncio.Queue(), tmp_path / "keys"
    watching = asyncio.create_task(Sources(tmp_path / "project", Footprint, edits.put_nowait, str(file)).watch())
    try:
        for text in ("A=1", "A=22"):
            write(file, text)
            assert await asyncio.wait_for(edits.get(), DEADLINE_S) == [file]
    finally:
        watching.cancel()
        with suppress(asyncio.CancelledError):
            await watching


async def test_new_file_counts_in_a_listed_folder_unless_the_application_or_an_editor_has_made_it(tmp_path):
    write(tmp_path / "faq/old.md")
    names = ["faq/old.md", "faq/new.md", "faq/own.md", "faq/.new.md.swp", "faq/new.md~", "faq/tea/a.md", "other.md"]
    footprint = Footprint(listed={str(tmp_path / "faq")}, written={str(tmp_path / "faq/own.md")})
    edits = await edits_of(tmp_path, lambda: [write(tmp_path / name, "new") for name in names], footprint)
    assert edits == ["faq/new.md", "faq/tea"]


@pytest.fixture
def environment(monkeypatch):
    monkeypatch.setattr(os, "environ", {"SHELL_WINS": "shell"})
    return os.environ


def test_env_file_sets_neither_the_shells_variables_nor_those_of_zmqagents(tmp_path, environment):
    text = 'KEY="a b"\r\nexport SHELL_WINS=file\r\nURL=${SHELL_WINS}/v1 # note\r\nZMQAGENTS_STATE=redis://db\r\n'
    (tmp_path / ".env").write_bytes(text.encode("utf-8-sig"))
    assert load_env_file(tmp_path / ".env") == ["ZMQAGENTS_STATE"]
    del environment["PYTEST_CURRENT_TEST"]
    assert environment == {"KEY": "a b", "SHELL_WINS": "shell", "URL": "shell/v1"}


def test_env_file_that_is_missing_or_in_another_encoding_is_an_error(tmp_path, environment):
    with pytest.raises(ConfigError, match="No such file"):
        load_env_file(tmp_path / ".env")
    (tmp_path / ".env").write_bytes("KEY=secret".encode("utf-16"))
    with pytest.raises(ConfigError, match="it is not UTF-8 text"):
        load_env_file(tmp_path / ".env")


async def test_bytecode_of_an_edit_within_the_same_second_is_discarded(tmp_path):
    source = tmp_path / "app.py"
    write(source, "a = 1")
    os.utime(source, (1_000.1, 1_000.1))
    bytecode = py_compile.compile(str(source))
    sources = Sources(tmp_path, Footprint, lambda _: None)
    write(source, "a = 2")
    os.utime(source, (1_000.6, 1_000.6))
    await sources.look()
    sources.discard_bytecode()
    assert stamp_of(bytecode) is None


async def test_watch_follows_a_new_folder(tmp_path):
    edits = asyncio.Queue()
    watching = asyncio.create_task(Sources(tmp_path, Footprint, edits.put_nowait).watch())
    try:
        for name in ("shop/a.py", "shop/b.py", "shop/c.py"):
            write(tmp_path / ".draft")  # the watcher's thread could see a file that is written in place twice
            (tmp_path / "shop").mkdir(exist_ok=True)
            (tmp_path / ".draft").rename(tmp_path / name)
            assert await asyncio.wait_for(edits.get(), DEADLINE_S) == [Path(name)]
    finally:
        watching.cancel()
        with suppress(asyncio.CancelledError):
            await watching


@pytest.mark.parametrize("margin", ["", "  | "])
def test_traceback_keeps_the_applications_frames_and_the_one_that_raised(margin):
    library = [f'  File "{json.__file__}", line 1, in loads', "    parse()", "    ^^^^^^^"]
    own = ['  File "/shop/app.py", line 2, in price', "    return load()"]

    def text(*frames):
        return "".join(f"{margin}{line}\n" for line in ["Traceback (most recent call last):", *frames, "KeyError: 7"])

    fold = "  [3 frames of libraries; --verbose shows them]"
    assert folded(text(*library * 3, *own, *library * 4)) == text(fold, *own, fold, *library)
