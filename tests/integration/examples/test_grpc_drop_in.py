"""The example for AutoGen's gRPC runtime prints the same there and here."""

import os
import subprocess

import pytest

from tests.integration.examples.example_runner import DEADLINE_S, ROOT
from tests.support.clusters import new_name
from tests.support.forwarders import clean_environment
from tests.support.ports import free_port
from tests.support.processes import FORKED

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def run(source, folder):
    program = folder / "newsroom.py"
    program.write_text(source, encoding="utf-8")
    environment = clean_environment() | {"ZMQAGENTS_CLUSTER": new_name(), "PYTHONPATH": os.fspath(ROOT)}
    command = [FORKED, program, f"localhost:{free_port()}"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done


def shown():
    guide = (ROOT / "examples/README.md").read_text(encoding="utf-8")
    return guide.partition("## Run a program written for gRPC\n")[2].partition("```text\n")[2].partition("```")[0]


@pytest.fixture
def source():
    return (ROOT / "examples/grpc_drop_in/newsroom.py").read_text(encoding="utf-8")


@pytest.mark.real_start
def test_example_prints_what_the_guide_shows_and_logs_nothing(source, tmp_path):
    done = run(source, tmp_path)
    assert (done.stdout, done.stderr) == (shown(), "")


@pytest.mark.real_start
def test_example_prints_the_same_with_autogens_import(source, tmp_path):
    pytest.importorskip("grpc")
    original = source.replace("from zmqagents.drop_in import", "from autogen_ext.runtimes.grpc import")
    assert "zmqagents" not in original
    assert run(original, tmp_path).stdout == shown() != ""
