"""The bank of ``tools/chaos --mode csharp``: one brief round of faults, and long runs as soaks."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.dotnet.programs import MARKS, built, shared
from tests.support.effort import soak
from tests.support.processes import ROOT
from tests.support.requirements import require_tool
from tests.support.timeouts import DEADLINE_S

pytestmark = [*MARKS, pytest.mark.slow]

PROJECT = ROOT / "tools/chaos_program/csharp/Bank.csproj"


@pytest.mark.timeout(10 * DEADLINE_S)
@pytest.mark.parametrize("options", ["redis --seconds 3", *soak("redis --seconds 90", "postgresql --seconds 90")])
def test_books_balance_after_kills_freezes_and_outages(tmp_path_factory, options: str) -> None:
    require_tool("redis-server")
    bank = built(PROJECT, shared(tmp_path_factory))[-1]
    chaos = [sys.executable, "-m", "tools.chaos_program.main", "--mode", "csharp", "--bank", bank, "--seed", "1"]
    done = subprocess.run(
        [*chaos, "--pipeline", *options.split()], cwd=ROOT, capture_output=True, text=True, check=False
    )
    sys.stdout.write(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
