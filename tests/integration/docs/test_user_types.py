"""A user's type checker sees the package's real names and settings."""

import os
import re
import subprocess
import sys
from pathlib import Path

import autogen_core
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

DROP_IN = """\
import os

import autogen_core
from typing_extensions import assert_type
from zmqagents import ZmqAgentRuntime
from zmqagents.drop_in import SingleThreadedAgentRuntime as Runtime


class Named(Runtime):
    def __init__(self, name: str) -> None:
        super().__init__(ignore_unhandled_exceptions=False)


def narrow(runtime: autogen_core.AgentRuntime) -> None:
    if isinstance(runtime, Runtime):
        assert_type(runtime, Runtime)


assert_type(Runtime(), Runtime)
assert_type(Runtime(cluster=None, intervention_handlers=[]), Runtime)
assert_type(Runtime(cluster="shop", state="sqlite:shop.db"), ZmqAgentRuntime)
assert_type(Runtime(cluster=os.environ.get("CLUSTER")), Runtime | ZmqAgentRuntime)
assert_type(Named("red"), Named)
private: autogen_core.SingleThreadedAgentRuntime = Runtime()
either: autogen_core.AgentRuntime = Runtime(cluster=os.environ.get("CLUSTER"))
shared: Runtime = Runtime(cluster="shop")  # wrong
Runtime().peers()  # wrong
Runtime(ignore_unhandled_exceptions="no")  # wrong
Runtime(cluster="shop", call_timeout_s="30")  # wrong
"""


def test_mypy_reports_exactly_the_wrong_names_settings_and_classes(tmp_path):
    pytest.importorskip("mypy")
    program = PROGRAM + DROP_IN
    (tmp_path / "program.py").write_text(program)
    # Of the installed packages, only AutoGen is checked, since all of them would take much longer.
    (tmp_path / "autogen_core").symlink_to(Path(autogen_core.__file__).parent, target_is_directory=True)
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", "--no-site-packages", "program.py"]
    environment = {**os.environ, "MYPYPATH": str(ROOT)}
    checked = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    reported = {int(line) for line in re.findall(r"^program\.py:(\d+): error", checked.stdout, re.MULTILINE)}
    assert reported == {number for number, line in enumerate(program.splitlines(), 1) if line.endswith("# wrong")}
