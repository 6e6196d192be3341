"""A started runtime has imported all that its messages need: an import would stall the event loop."""

from __future__ import annotations

import json
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from tests.support.timeouts import DEADLINE_S

PROGRAM = Path(__file__).parents[2] / "programs" / "first_messages.py"

pytestmark = pytest.mark.integration


def test_first_event_call_and_job_import_nothing(tmp_path):
    command = [sys.executable, PROGRAM, uuid.uuid4().hex, f"sqlite://{tmp_path}/states.db"]

    run = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=True)

    assert json.loads(run.stdout) == []
