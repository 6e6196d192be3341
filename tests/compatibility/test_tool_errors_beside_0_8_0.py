"""Release 0.8.0 knows neither that a model has seen a tool's error, nor that a tool has begun."""

import json

import pytest

from tests.integration.http.clerks import CLERKS
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.mark.parametrize(
    "framework", [pytest.param(name, marks=() if name == "openai_agents" else pytest.mark.soak) for name in CLERKS]
)
@pytest.mark.parametrize(("first", "second"), [("0.8.0", __version__), (__version__, "0.8.0")])
def test_waiting_and_failed_turns_finish_under_the_other_release(python, tmp_path, framework, first, second):
    CLERKS[framework]()  # which skips the test if the framework is missing
    program = "-m", "tests.compatibility.charges", framework, str(tmp_path)
    python(first, *program, "leave")
    # Release 0.8.0 undoes an error result as its turn fails, and a timeout also as it continues one.
    repeating = ["openai_agents", "agentchat", "agent_framework"] if first == "0.8.0" else ["openai_agents"]
    charges = ["charge"] * (2 if framework in repeating else 1)
    assert json.loads(python(second, *program, "finish")) == {
        "waiting": ["Answer-m1", "mail", "charge", "refund"],
        "retried": ["Answer-m1", "mail", *charges],
        "approved": ["Answer-m1", "mail", "refund", *charges],
        "kept": ["Answer-m2", "mail", "charge"],
    }
