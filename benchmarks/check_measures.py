"""How ``zmqagents jobs check`` is measured."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from .contenders import Contender
from .measures import Bench, Sample

_APP = "benchmarks.checked_app"
_ROOT = Path(__file__).parent.parent
_RSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1_024


async def check_waiting_jobs(bench: Bench, _contender: Contender) -> Sample:
    """Return the CPU seconds of the whole command, and its peak memory beside that for a tenth of the jobs."""
    count = bench.settings.agents // 10
    _, few_mb = await asyncio.to_thread(_check, count // 10)
    cpu_s, peak_mb = await asyncio.to_thread(_check, count)
    return Sample(cpu_s, {"peak MB": peak_mb, "peak MB with a tenth": few_mb})


def _check(count: int) -> tuple[float, float]:
    with tempfile.TemporaryDirectory() as folder:
        url = f"sqlite://{folder}/state.db?synchronous=normal"
        subprocess.run([sys.executable, "-m", _APP, url, str(count)], cwd=_ROOT, check=True)
        command = [sys.executable, "-m", "zmqagents", "jobs", "check", f"{_APP}:setup", "--state", url, "--json"]
        with subprocess.Popen(command, cwd=_ROOT, stdout=subprocess.PIPE) as process:
            *_, usage = os.wait4(process.pid, 0)
            report = json.loads(process.communicate()[0])
    if report.get("passed") != count:
        raise RuntimeError(f"not all of {count} jobs have passed: {report}")
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss * _RSS_UNIT_BYTES / 1e6
