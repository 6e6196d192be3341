import re

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from zmqagents.cli.main import app


@pytest.mark.parametrize("group", ["", *(one.name for one in app.registered_groups)])
def test_no_summary_is_cut_off_at_80_columns(group):
    shown = CliRunner().invoke(app, [*group.split(), "--help"], terminal_width=78)  # Click leaves a margin of two
    commands = shown.output.partition("Commands:" if group else "Develop and run:")[2]
    assert commands
    assert "..." not in commands


def test_help_lists_each_command_once_under_a_task():
    shown = CliRunner().invoke(app, ["--help"], terminal_width=78).output
    assert sorted(re.findall(r"^  ([a-z][a-z-]*)  ", shown, re.MULTILINE)) == sorted(get_command(app).commands)
    assert "\nSend messages:\n  call  " in shown
