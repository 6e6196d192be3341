"""``zmqagents state`` on a file that no process uses."""

from __future__ import annotations

import gzip
import io
import json
import re
import sqlite3
import subprocess
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from typer.testing import CliRunner, Result

from tests.support.requirements import require_tool
from tests.support.timeouts import DEADLINE_S
from zmqagents.cli.main import app
from zmqagents.runtime.context import User, add_user
from zmqagents.runtime.durable.store.reports import OutcomeReport, reminder_of
from zmqagents.runtime.durable.store.storage import record_of, versioned
from zmqagents.state import default_url, file_of

REMINDER = {
    "agent": "cart/1",
    "name": "daily",
    "due_ms": 1_000,
    "every_ms": 86_400_000,
    "type_name": "Tick",
    "content_type": "application/json",
    "payload": "e30=",
    "planned_ms": 1_000,
    "tries": 2,
}


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for name in ("ZMQAGENTS_STATE", "ZMQAGENTS_CLUSTER"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def lines(tmp_path: Path) -> Path:
    """A file as ``export`` prints it: 1,203 agents, one with text that isn't ASCII, and a reminder."""
    rows: list[dict[str, Any]] = [{"agent": f"row/{n:04}", "state": {"n": n}} for n in range(1_200)]
    rows += [{"agent": f"cart/{n}", "state": {"text": "grüße\n" * n}} for n in range(3)]
    path = tmp_path / "states.jsonl"
    path.write_text("".join(f"{json.dumps(row)}\n" for row in [*rows, {"reminder": REMINDER}]))
    return path


def state(*arguments: str | Path) -> Result:
    return CliRunner().invoke(app, ["state", *map(str, arguments)], env={"COLUMNS": "200"})


def document(*arguments: str | Path) -> Any:
    done = state(*arguments, "--json")
    assert done.exit_code == 0, done.stderr
    return json.loads(done.stdout)


def test_export_can_be_imported_elsewhere(lines: Path, tmp_path: Path) -> None:
    assert document("import", lines)["agents"] == 1_203
    exported = state("export")
    documents = list(map(json.loads, exported.stdout.splitlines()))
    assert (documents[0].pop("begin"), documents[-1].pop("end")) == ({"format": 2}, {"lines": 1_204})
    assert sorted(map(json.dumps, documents)) == sorted(lines.read_text().splitlines())
    other, again = f"sqlite://{tmp_path}/other.db", tmp_path / "again.jsonl"
    again.write_text(exported.stdout)
    assert "imported 1,203 agents and 1 reminders" in state("import", again, "--state", other).stdout
    assert state("export", "--state", other).stdout == exported.stdout


@pytest.mark.parametrize("prefix", [(), ("cart/",)])
def test_export_keeps_the_user_of_a_pending_report(tmp_path: Path, prefix: tuple[str, ...]) -> None:
    context = add_user(None, User("ann", ["sales"]))
    report = replace(reminder_of(OutcomeReport("cart/1", "t", "succeeded"), "end", context, 0), agent="cart/1")
    record = record_of(versioned(report))
    line = {"record": {name: getattr(record, name) for name in ("key", "queue", "due_ms", "header", "body")}}
    (tmp_path / "report.jsonl").write_bytes(msgspec.json.encode(line))
    document("import", tmp_path / "report.jsonl")

    exported = json.loads(state("export", *prefix).stdout)
    assert exported["record"] == msgspec.to_builtins(line["record"])
    assert [one["name"] for one in document("list", "--reminders")["reminders"]] == ["end"]


def test_import_reports_a_claim_only_if_it_changes(lines: Path) -> None:
    assert not state("import", lines).stderr
    state("claim", "production")
    lines.write_text(state("export").stdout)
    assert not state("import", lines).stderr
    state("claim", "staging")
    assert "claimed by cluster 'production' instead of 'staging'" in state("import", lines).stderr
    state("claim", "--release")
    assert "claimed by cluster 'production', as" in state("import", lines, "--json").stderr


def test_store_is_the_file_of_the_cluster_unless_option_or_environment_name_another(
    lines: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state("import", lines, "--cluster", "a/shop")
    file = file_of(default_url("a/shop"))
    assert file is not None
    assert file.is_file()
    assert len(document("list", "--cluster", "a/shop")["agents"]) == 1_203
    monkeypatch.setenv("ZMQAGENTS_STATE", f"sqlite://{tmp_path}/other.db")
    assert "other.db does not exist" in state("list").stderr
    assert len(document("list", "--state", f"sqlite://{file.parent}/a%252Fshop.db")["agents"]) == 1_203


def test_list_shows_agents_and_sizes_matching_a_prefix(lines: Path) -> None:
    state("import", lines)
    shown = state("list", "cart/")
    assert shown.stdout.splitlines()[:2] == ["AGENT   BYTES", "cart/0  12"]
    assert "3 agents in sqlite:///" in shown.stderr
    assert document("list", "cart/1")["agents"] == [{"agent": "cart/1", "bytes": 29}]


def test_list_shows_reminders_readably(lines: Path) -> None:
    state("import", lines)
    assert document("list", "--reminders")["reminders"] == [
        {
            "agent": "cart/1",
            "name": "daily",
            "due": "1970-01-01T00:00:01.000+00:00",
            "every_s": 86_400,
            "message_type": "Tick",
            "failed": 2,
        }
    ]
    assert "cart/1  daily  86400 s  Tick     2 times" in state("list", "cart", "--reminders").stdout
    assert state("list", "row", "--reminders").stdout == ""


def test_show_prints_the_state(lines: Path) -> None:
    state("import", lines)
    assert json.loads(state("show", "cart/1").stdout) == {"text": "grüße\n"}
    assert document("show", "row/0007") == {"agent": "row/0007", "state": {"n": 7}}


def test_forget_deletes_states_and_reminders_or_nothing(lines: Path) -> None:
    state("import", lines)
    refused = state("forget", "cart/1", "cart/7")
    assert (refused.exit_code, refused.stdout) == (1, "")
    assert "no state of cart/7; nothing was forgotten" in refused.stderr
    assert document("forget", "cart/1", "row/0001") == {"forgotten": ["cart/1", "row/0001"]}
    assert [row["agent"] for row in document("list", "cart/")["agents"]] == ["cart/0", "cart/2"]
    assert document("list", "--reminders")["reminders"] == []


@pytest.mark.parametrize("command", [["list"], ["show", "a/b"], ["forget", "a/b"], ["export"]])
def test_missing_file_is_reported_and_not_created(command: list[str], tmp_path: Path) -> None:
    done = state(*command, "--state", f"sqlite://{tmp_path}/none.db")
    assert (done.exit_code, done.stdout) == (1, "")
    assert "none.db does not exist" in done.stderr
    assert not (tmp_path / "none.db").exists()


@pytest.mark.parametrize(
    "line",
    ["{", "[]", "3", '{"agent": "a/b"}', '{"agent": "a b/c", "state": {}}', '{"agent": "a/b", "state": 3}']
    + [json.dumps({"reminder": {**REMINDER, **wrong}}) for wrong in ({"due_ms": "x"}, {"payload": "?"})]
    + ['{"reminder": {}}'],
)
def test_import_names_a_line_that_is_wrong_and_writes_nothing(line: str, tmp_path: Path) -> None:
    path = tmp_path / "wrong.jsonl"
    path.write_text(f'{{"agent": "a/1", "state": {{}}}}\n\n{line}\n{{"agent": "a/2", "state": {{}}}}\n')
    done = state("import", path)
    assert done.exit_code == 1
    assert done.stderr.startswith("line 3 is not in the export format: ")
    assert document("list")["agents"] == []


@pytest.mark.parametrize(
    ("arguments", "status", "said"),
    [
        (["list", "--state", "mysql://root:secret@db/x"], 2, "mysql://db/x"),
        (["show", "not an agent/a"], 2, "AGENT"),
        (["import", "/none.jsonl"], 1, "/none.jsonl can't be read: No such file"),
        (["show", "a/b", "--state", "redis://:secret@127.0.0.1:1"], 1, "StoreError: redis://127.0.0.1:1: "),
    ],
)
def test_failure_is_reported_without_passwords(arguments: list[str], status: int, said: str) -> None:
    done = state(*arguments)
    assert (done.exit_code, done.stdout) == (status, "")
    assert said in done.stderr
    assert "secret" not in done.stderr


def test_file_that_is_not_a_database_is_reported(tmp_path: Path) -> None:
    (tmp_path / "text").write_text("words " * 1_000)
    done = state("list", "--state", f"sqlite://{tmp_path}/text")
    assert done.exit_code == 1
    assert "file is not a database" in done.stderr


def test_agent_that_was_loaded_but_never_committed_is_not_listed(lines: Path) -> None:
    state("import", lines)
    file = file_of(default_url("default"))
    assert file is not None
    with sqlite3.connect(file) as db:
        db.execute("INSERT INTO agents VALUES ('cart/9', 1, NULL)")
    db.close()
    assert len(document("list", "cart/")["agents"]) == 3
    assert state("show", "cart/9").exit_code == 1
    assert state("forget", "cart/9").exit_code == 0


def write_export_without(lines, lost):
    state("import", lines)
    exported = state("export", "cart/").stdout.splitlines()
    del exported[lost]
    lines.write_text("\n".join(exported))


def test_truncated_export_is_imported_only_on_request(lines):
    write_export_without(lines, -1)
    refused = state("import", lines, "--cluster", "other")
    assert (refused.exit_code, "it lacks its last line" in refused.stderr) == (1, True)
    assert document("list", "--cluster", "other")["agents"] == []
    assert document("import", lines, "--cluster", "other", "--partial")["agents"] == 3


@pytest.mark.parametrize(("lost", "missing"), [(0, "its first line"), (1, "1 of its 4 lines")])
def test_filtered_export_is_imported_with_a_warning(lines, lost, missing):
    write_export_without(lines, lost)
    done = state("import", lines, "--cluster", "other")
    assert (done.exit_code, f"warning: the export lacks {missing}" in done.stderr) == (0, True)
    assert len(document("list", "--cluster", "other")["agents"]) == 2
    assert state("import", lines, "--cluster", "other", "--partial").stderr == ""


def test_import_works_without_a_writable_temporary_folder(lines, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(lines / "no folder"))
    assert document("import", lines)["agents"] == 1_203


def test_exports_can_be_empty_and_concatenated(lines):
    state("import", lines)
    lines.write_text("".join(state("export", beginning).stdout for beginning in ("cart/", "none/", "row/0001")))
    assert document("import", lines, "--cluster", "other")["agents"] == 4


WINDOWS_TEXT = "".join(f'{{"agent": "a/{n}", "state": {{"text": "ü\u010a\u2028"}}}}\r\n' for n in range(2))


def test_import_reads_crlf_and_a_byte_order_mark(tmp_path):
    (tmp_path / "file").write_bytes(WINDOWS_TEXT.encode("utf-8-sig"))
    assert document("import", tmp_path / "file")["agents"] == 2
    assert document("show", "a/1")["state"] == {"text": "ü\u010a\u2028"}


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32"])
def test_import_refuses_wide_characters_without_a_mark_too(encoding, tmp_path):
    (tmp_path / "file").write_bytes('{"agent": "a/1", "state": {}}\r\n'.encode(encoding))
    assert re.search(r"not UTF-8 text.*nothing was imported", state("import", tmp_path / "file").stderr)


def test_export_in_utf_16_is_imported_after_the_advised_conversion(lines, tmp_path):
    require_tool("iconv")
    lines.write_text(lines.read_text() + WINDOWS_TEXT, encoding="utf-8")
    state("import", lines)
    export = state("export").stdout
    (tmp_path / "OLD").write_text(export, encoding="utf-16", newline="\r\n")  # as > in Windows PowerShell
    advice = re.search("`(.*?iconv .*?)`", state("import", tmp_path / "OLD", "--cluster", "other").stderr)[1]
    subprocess.run(["/bin/sh", "-c", advice], cwd=tmp_path, check=True, timeout=DEADLINE_S)
    assert (tmp_path / "NEW").stat().st_mode & 0o077 == 0
    assert document("import", tmp_path / "NEW", "--cluster", "other")["agents"] == 1_205
    assert state("export", "--cluster", "other").stdout == export


def test_import_refuses_a_line_that_is_too_long(tmp_path):
    (tmp_path / "file").write_text("\n" + "x" * (2 << 20))
    assert "line 2 is longer than 1,048,576" in state("import", tmp_path / "file", "--max-line", "1").stderr


def test_export_names_a_damaged_row_and_has_all_others(lines):
    state("import", lines)
    with sqlite3.connect(file_of(default_url("default"))) as db:
        db.execute("UPDATE agents SET value = 'rubbish' WHERE key = 'cart/0'")
    db.close()
    exported = state("export")
    assert (exported.exit_code, len(exported.stdout.splitlines())) == (1, 1_203)
    assert "damaged rows: cart/0" in exported.stderr
    assert "is damaged" in state("show", "cart/0").stderr


def tar_of(content):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("export.jsonl"), io.BytesIO(content))
    return archive.getvalue()


def database():
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE agents (key)")
        return db.serialize()


LINE = b'{"agent": "a/1", "state": {}, "begin": {"format": 2}}\n'
WRONG_FILES = {
    "database": (database(), "an SQLite database: export it first"),
    "gzip": (gzip.compress(LINE), "unpack it first"),
    "tar": (tar_of(LINE), "unpack it first"),
    "dump": (b"REDIS0011\xfa", "a database's dump"),
    "object": (b'{"name": "shop"}', "JSON of another kind"),
    "array": (b'[{"agent": "a/1", "state": {}}]', "JSON of another kind"),
    "indented": (json.dumps(json.loads(LINE), indent=2).encode(), "one whole JSON object on each line"),
    "cut": (LINE[:20], "cut off"),
    "empty": (b"", "the input is empty"),
    "blank": (b"\xef\xbb\xbf\r\n", "the input is empty"),
}


@pytest.mark.parametrize(("content", "cause"), WRONG_FILES.values(), ids=WRONG_FILES)
def test_import_names_what_a_wrong_file_is_and_creates_no_store(content, cause, tmp_path):
    (tmp_path / "file").write_bytes(content)
    done = state("import", tmp_path / "file", "--state", f"sqlite://{tmp_path}/new.db")
    assert (done.exit_code, done.stdout) == (1, "")
    assert re.search(f"{cause}.*nothing was imported", done.stderr)
    assert not (tmp_path / "new.db").exists()


def test_export_that_ends_within_a_line_is_imported_only_on_request(tmp_path):
    (tmp_path / "file").write_bytes(LINE + b'{"agent": "a/2", "sta')
    assert "the export is incomplete" in state("import", tmp_path / "file").stderr
    assert document("list")["agents"] == []
    assert document("import", tmp_path / "file", "--partial")["agents"] == 1


def test_broken_line_within_an_export_is_refused_even_on_request(tmp_path):
    (tmp_path / "file").write_bytes(LINE + b'{"agent": "a/2", "sta\n{"agent": "a/3", "state": {}}')
    assert "line 2 is not in the export format" in state("import", tmp_path / "file", "--partial").stderr
