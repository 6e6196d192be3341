"""Arguments and help of the commands: what needs no cluster."""

from __future__ import annotations

import subprocess
import sys

import pytest
import typer
from typer.testing import CliRunner

import zmqagents
from tests.support.timeouts import DEADLINE_S
from zmqagents.cli.main import app

COMMANDS = ("peers", "call", "publish", "doctor")


@pytest.mark.parametrize("command", COMMANDS)
def test_help_has_examples_and_the_settings_of_the_cluster(command: str) -> None:
    result = CliRunner().invoke(app, [command, "--help"], env={"COLUMNS": "200"})
    assert result.exit_code == 0
    assert f"zmqagents {command} " in result.stdout.partition("Examples:")[2]
    for option in ("--cluster", "--seed", "--discovery", "--interface", "--key-file", "--json"):
        assert option in result.stdout
    assert "--key " not in result.stdout


@pytest.mark.parametrize("command", ["list", "show", "forget", "export", "import"])
def test_help_of_state_commands_has_examples_and_says_which_store(command: str) -> None:
    result = CliRunner().invoke(app, ["state", command, "--help"], env={"COLUMNS": "200"})
    assert result.exit_code == 0
    assert f"zmqagents state {command} " in result.stdout.partition("Examples:")[2]
    assert "ZMQAGENTS_STATE" in result.stdout


def test_help_names_all_commands_and_the_exit_statuses() -> None:
    result = CliRunner().invoke(app, ["--help"], env={"COLUMNS": "200"})
    assert all(command in result.stdout for command in (*COMMANDS, "state"))
    assert "130 interrupted" in result.stdout


@pytest.mark.parametrize("module", ["zmqagents", "zmqagents.cli"])
def test_package_run_as_a_module_prints_its_version(module: str) -> None:
    command = [sys.executable, "-m", module, "--version"]
    run = subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE_S)
    assert (run.returncode, run.stdout, run.stderr) == (0, f"zmqagents {zmqagents.__version__}\n", "")


def test_help_loads_neither_autogen_nor_zeromq() -> None:
    program = (
        "import sys\nfrom typer.testing import CliRunner\nfrom zmqagents.cli.main import app\n"
        "assert CliRunner().invoke(app, ['call', '--help']).exit_code == 0\n"
        "print([name for name in ('autogen_core', 'zmq', 'zeroconf', 'msgspec') if name in sys.modules])"
    )
    run = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=DEADLINE_S
    )
    assert run.stdout == "[]\n"


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["call", "worker/a", '{"text": ', "--message-type", "Ask"], "not JSON"),
        (["call", "worker/a", "NaN", "--message-type", "Ask"], "NaN is not JSON"),
        (["call", "worker/a", "[" * 100_000, "--message-type", "Ask"], "not JSON"),
        (["call", "worker/a", "{}", "--message-type", "A" * 2_000], "over the limit"),
        (["call", "not an agent/a", "{}", "--message-type", "Ask"], "TYPE/KEY"),
        (["call", "worker/a", "{}"], "--message-type"),
        (["call", "worker/a", "{}", "--message-type", "Ask", "--timeout", "0"], "--timeout"),
        (["publish", "no topic/a", "{}", "--message-type", "Ask"], "TOPIC/SOURCE"),
        (["publish", "topic/a", "{", "--message-type", "Ask"], "not JSON"),
        (["peers", "--wait", "-1"], "--wait"),
        (["peers", "--key", "secret"], "--key"),
    ],
)
def test_invalid_argument_is_reported_and_exits_with_2(arguments: list[str], said: str) -> None:
    result = CliRunner().invoke(app, arguments, env={"COLUMNS": "200"})
    assert result.exit_code == 2
    assert said in result.stderr
    assert result.stdout == ""


@pytest.mark.parametrize(
    "environment",
    [{"ZMQAGENTS_DISCOVERY": "carrier pigeon"}, {"ZMQAGENTS_WEIGHT": "heavy"}, {"ZMQAGENTS_CLUSTER_KEY": "short"}],
)
def test_invalid_setting_is_reported_and_exits_with_2(environment: dict[str, str]) -> None:
    result = CliRunner().invoke(app, ["peers"], env=environment)
    assert result.exit_code == 2
    assert result.stderr.startswith("ConfigError: ")


def commands_of(group, *path):
    for name, command in group.commands.items():
        yield from commands_of(command, *path, name) if hasattr(command, "commands") else [((*path, name), command)]


def test_every_command_for_a_cluster_or_store_accepts_the_options_that_dev_prints() -> None:
    commands = commands_of(typer.main.get_command(app))
    options = {path: {name for one in command.params for name in one.opts} for path, command in commands}
    lacking = [path for path, names in options.items() if not {"--cluster", "--seed", "--state"} <= names]
    assert lacking == [("dev",), ("keygen",)]


def test_seed_without_a_store_does_not_open_the_default_store() -> None:
    result = CliRunner().invoke(app, ["jobs", "list", "--seed", "tcp://127.0.0.1:1"], env={"ZMQAGENTS_STATE": ""})
    assert (result.exit_code, "name it with --state" in result.output) == (2, True)
