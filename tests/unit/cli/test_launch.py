"""Brief commands skip garbage collections. Those that last, or load an application, leave the collector alone."""

import atexit
import gc
import sys

import pytest

from zmqagents._platform import memory
from zmqagents.cli import main


@pytest.fixture
def launch(monkeypatch):
    """Launches a command, and returns whether it has raised the threshold, and what it leaves for the exit."""
    thresholds = []
    at_exit = []
    monkeypatch.setattr(gc, "set_threshold", thresholds.append)
    monkeypatch.setattr(atexit, "register", at_exit.append)
    monkeypatch.setattr(main, "app", lambda **_: None)

    def run(command, *, has_default_collector=True):
        monkeypatch.setattr(memory, "has_default_collector", lambda: has_default_collector)
        monkeypatch.setattr(sys, "argv", ["zmqagents", *command.split()])
        main.launch()
        return bool(thresholds), at_exit

    return run


@pytest.mark.parametrize("command", ["peers", "inspect", "call a/b 1", "jobs list", "jobs show check", "state list"])
def test_brief_command_skips_collections(launch, command):
    assert launch(command) == (True, [gc.freeze])


@pytest.mark.parametrize("command", ["", "run app:setup", "dev", "serve", "top", "mcp", "jobs check", "jobs -- check"])
def test_other_command_leaves_the_collector_alone(launch, command):
    assert launch(command) == (False, [])


def test_collector_that_is_configured_already_is_left_alone(launch):
    assert launch("peers", has_default_collector=False) == (False, [])
