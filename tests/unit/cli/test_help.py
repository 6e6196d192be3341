import pytest
from typer.testing import CliRunner

from zmqagents.cli.main import app


@pytest.mark.parametrize("group", ["", *(one.name for one in app.registered_groups)])
def test_no_summary_is_cut_off_at_80_columns(group):
    shown = CliRunner().invoke(app, [*group.split(), "--help"], terminal_width=78)  # Click leaves a margin of two
    commands = shown.output.partition("Commands:")[2]
    assert commands
    assert "..." not in commands
