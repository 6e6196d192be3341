"""A user's type checker sees the package's real names and settings."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow]

PROGRAM = """\
import zmqagents
from zmqagents import BlockingConversation, BlockingTurn, create_distributed_runtime
from zmqagents import host  # wrong

create_distributed_runtime("tcp://127.0.0.1:1", "red", cluster="shop")
create_distributed_runtime(broker_url="tcp://127.0.0.1:1", instance_id="red")
create_distributed_runtime(clutser="shop")  # wrong
create_distributed_runtime(call_timeout_s="30")  # wrong
RETRIED = (zmqagents.PeerLost, zmqagents.PeerLostError)  # wrong
"""


def test_mypy_reports_exactly_the_wrong_names_and_settings(tmp_path):
    pytest.importorskip("mypy")
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", "--no-site-packages", "program.py"]
    environment = {**os.environ, "MYPYPATH": str(ROOT)}
    checked = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    reported = {int(line) for line in re.findall(r"^program\.py:(\d+): error", checked.stdout, re.MULTILINE)}
    assert reported == {number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}
