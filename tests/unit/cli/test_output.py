"""What commands print."""

from __future__ import annotations

import asyncio
import json
import sys

import pytest
import typer
from rich.text import Text

from zmqagents.cli import session
from zmqagents.cli.output import print_json, print_table, progress
from zmqagents.cli.session import CommandError, HintedError
from zmqagents.errors import ConfigError, RemoteCallError


def test_table_is_aligned_text_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(("NAME", "STATE"), [("a\nb", "up"), ("longer", "[red]busy")])
    assert capsys.readouterr().out == "NAME    STATE\na\\nb    up\nlonger  [red]busy\n"


def test_table_on_a_terminal_does_not_interpret_markup(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    print_table(("NAME", "STATE"), [("worker", "[red]busy")])
    drawn = capsys.readouterr().out
    assert "│" in drawn or "┃" in drawn
    assert "[red]busy" in drawn


@pytest.mark.parametrize("columns", [20, 60, 80, 120, 160, 250])
def test_table_on_a_terminal_keeps_ids_whole(capsys, monkeypatch, columns):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", str(columns))
    agent, job_id, hosted = f"support/{'d8963d89' * 4}.summer trip", "0123456789abcdef" * 2, "x-" * 20
    error = "ConnectionError: the payment provider did not respond"
    print_table(("AGENT", "ID", "AGENTS", "LAST ERROR"), [(agent, job_id, f"{hosted}, other", error)])
    printed = capsys.readouterr().out
    assert [text for text in (agent, job_id, hosted, *error.split()) if text not in printed] == []
    assert columns < 80 or max(map(len, Text.from_ansi(printed).plain.splitlines())) <= columns


def test_table_that_is_too_wide_is_folded_under_one_set_of_headings(capsys, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "45")
    rows = [
        ("support/ann", "a" * 30, "failed", "ConnectionError: the bank did not respond"),
        ("店/1", "m1", "queued", "-"),
    ]
    print_table(("AGENT", "ID", "STATE", "LAST ERROR"), rows)
    assert Text.from_ansi(capsys.readouterr().out).plain.splitlines() == [
        "AGENT        ID",
        "    STATE   LAST ERROR",
        "support/ann  " + "a" * 30,
        "    failed  ConnectionError: the bank did not",
        "            respond",
        "店/1         m1",
        "    queued  -",
    ]


def test_json_is_one_document(capsys: pytest.CaptureFixture[str]) -> None:
    print_json({"name": "é\x1b"})
    printed = capsys.readouterr().out
    assert printed.isascii()
    assert json.loads(printed) == {"name": "é\x1b"}


def raising(error: BaseException) -> int:
    """The exit status of a command that ends with the exception."""

    async def work() -> None:
        raise error

    with pytest.raises(typer.Exit) as caught:
        session.run(work(), as_json=False, verbose=False)
    return caught.value.exit_code


@pytest.mark.parametrize(
    ("error", "status", "said"),
    [
        (ValueError("no"), 1, "ValueError: no\n"),
        (asyncio.CancelledError(), 1, "CancelledError\n"),
        (ConfigError("port=x"), 2, "ConfigError: port=x\n"),
        (KeyboardInterrupt(), 130, "interrupted\n"),
        (CommandError("nobody"), 1, "nobody\n"),
        (HintedError(ValueError("no"), "try this"), 1, "ValueError: no\ntry this\n"),
        (
            RemoteCallError("Odd", "x", remote_traceback="T"),
            1,
            "RemoteCallError: Odd: x\n(the remote traceback: --verb",
        ),
    ],
)
def test_command_failure_is_reported_and_sets_the_exit_status(
    capsys: pytest.CaptureFixture[str], error: BaseException, status: int, said: str
) -> None:
    assert raising(error) == status
    printed = capsys.readouterr()
    assert printed.err.startswith(said)
    assert printed.out == ""


def test_progress_on_a_terminal_stays_out_of_the_standard_output(capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    with progress("exported") as advance:
        sys.stdout.write("a record\n")
        advance(1_000)
        advance(200)
    printed = capsys.readouterr()
    assert printed.out == "a record\n"
    assert "exported 1,200" in printed.err
