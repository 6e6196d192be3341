"""The bench as a user runs it: every row gets results, and no process is left behind."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import psutil
import pytest

from benchmarks.baseline import DEFAULT_BASELINE, at_baseline
from benchmarks.contenders import CONTENDERS
from benchmarks.rows import ROWS
from tests.support.effort import soak
from tests.support.requirements import require_tool
from tests.support.timeouts import DEADLINE_S

ROOT = Path(__file__).resolve().parents[3]

QUICK_DEADLINE_S = 10 * DEADLINE_S
ROWS_PER_RUN = 8  # each starts its own processes, so one run of all rows may outlast that deadline
BATCHES = [list(ROWS)[start : start + ROWS_PER_RUN] for start in range(0, len(ROWS), ROWS_PER_RUN)]

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def bench(*arguments: str, deadline_s: float = 2 * DEADLINE_S) -> str:
    """What it prints. AssertionError unless it ends well and quietly."""
    ran = subprocess.run(
        [sys.executable, ROOT / "tools/bench", *arguments],
        capture_output=True,
        text=True,
        timeout=deadline_s,
        check=False,
        start_new_session=True,
    )
    assert ran.returncode == 0, ran.stderr
    assert "note:" not in ran.stderr, ran.stderr
    return ran.stdout


def listing(folder: Path) -> set[Path]:
    return {path for path in folder.rglob("*") if "__pycache__" not in path.parts}


@pytest.mark.timeout(QUICK_DEADLINE_S + 20)
@pytest.mark.soak
@pytest.mark.parametrize("names", BATCHES, ids=lambda names: f"from {names[0]}")
def test_quick_run_measures_every_row_and_writes_only_the_named_files(names: list[str], tmp_path: Path) -> None:
    before = listing(ROOT / "benchmarks")

    arguments = ["--quick", "--rows", ",".join(names), "--json", str(tmp_path / "run.json")]
    shown = bench(*arguments, deadline_s=QUICK_DEADLINE_S)

    rows: list[dict[str, Any]] = json.loads((tmp_path / "run.json").read_text())["rows"]
    assert [row["name"] for row in rows] == names
    for row in rows:
        own = ROWS[row["name"]].contenders
        compared = [name for name in own if ROWS[row["name"]].compares_with_baseline(name)]
        assert [result["contender"] for result in row["results"]] == [*own, *map(at_baseline, compared)]
        for name, result in zip([*own, *compared], row["results"], strict=True):
            contender = CONTENDERS[name]
            assert result["absent"] == contender.absent()
            assert contender.absent() or result["median"] > 0, f"{row['name']}: {result}"
            assert set(contender.absent().split()) <= set(shown.split())
            assert contender.absent() or ROWS[row["name"]].unit in shown
    assert listing(ROOT / "benchmarks") == before
    assert listing(tmp_path) == {tmp_path / "run.json"}


@pytest.mark.soak
def test_scale_shows_gossip_as_the_specification_says(tmp_path: Path) -> None:
    bench("scale", "--sizes", "3", "--seconds", "2", "--json", str(tmp_path / "scale.json"))

    [scale] = json.loads((tmp_path / "scale.json").read_text())["scale"]
    assert scale["processes"] == 3
    assert scale["start_s"] > 0
    assert scale["change_s"] > 0
    assert scale["first_calls_s"] > 0
    assert scale["failed_calls"] == 0
    assert scale["open_files_after_calls"] > 0
    # Two seconds have two heartbeats of each process, give or take one at either end.
    assert 0.4 <= scale["gossip_bytes_per_s"] / scale["expected_bytes_per_s"] <= 1.6


def test_row_is_measured_and_compared_with_its_goal(tmp_path):
    bench("--quick", "--rows", "calls", "--peers", "zmqagents,pyzmq", "--json", str(tmp_path / "run.json"))

    [row] = json.loads((tmp_path / "run.json").read_text())["rows"]
    [goal] = [goal for goal in row["goals"] if goal["reference"] == "pyzmq"]
    assert goal["achieved"] > 0


def test_hosted_graph_is_measured_in_cpu_time_and_bytes(tmp_path):
    require_tool("pg_ctlcluster")
    bench("--quick", "--rows", "langgraph-10", "--peers", "hosted-langgraph", "--json", str(tmp_path / "run.json"))

    [result] = json.loads((tmp_path / "run.json").read_text())["rows"][0]["results"]
    assert result["median"] > 0
    assert result["detail_values"]["kB of WAL"][0] > 0.6  # a turn's three texts


def test_realistic_message_is_measured_beside_the_default_baseline(tmp_path):
    bench("--quick", "--rows", "job-with-chat", "--json", str(tmp_path / "run.json"))

    run = json.loads((tmp_path / "run.json").read_text())
    assert run["machine"]["baseline"].startswith(DEFAULT_BASELINE)
    assert run["rows"][0]["goals"][0]["achieved"] > 0


WASTE = """
def _wasteful(self, *arguments, _send=ZmqAgentRuntime.send_message, **options):
    for _ in range(1_000):
        len("")
    return _send(self, *arguments, **options)

ZmqAgentRuntime.send_message = _wasteful
"""


def test_guard_runs_the_code_of_the_named_commit(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "zmqagents", tmp_path / "zmqagents", ignore=shutil.ignore_patterns("__pycache__"))
    with (tmp_path / "zmqagents/__init__.py").open("a") as file:
        file.write(f"\nfrom zmqagents import ZmqAgentRuntime\n{WASTE}")
    monkeypatch.setenv("GIT_DIR", str(tmp_path / ".git"))
    git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for command in ("init -q -b wasteful", "add zmqagents", "commit -q -m Waste"):
        subprocess.run([*git, *command.split()], cwd=tmp_path, check=True)

    arguments = ["--quick", "--seconds", "1", "--rows", "count-local-call", "--json", str(tmp_path / "run.json")]
    bench(*arguments, "--baseline", "wasteful")

    ours, theirs = json.loads((tmp_path / "run.json").read_text())["rows"][0]["results"]
    assert theirs["median"] - ours["median"] == pytest.approx(1_000, abs=300)


@pytest.mark.soak
def test_membership_counts_only_the_traffic_of_its_members(tmp_path):
    if why := CONTENDERS["members"].absent():
        pytest.skip(why)
    arguments = ["--quick", "--rows", "membership", "--peers", "members", "--json", str(tmp_path / "run.json")]

    with ThreadPoolExecutor() as pool, socket.socket(type=socket.SOCK_DGRAM) as neighbour:
        neighbour.bind(("127.0.0.1", 0))
        running = pool.submit(bench, *arguments)
        while wait([running], timeout=0.01).not_done:
            neighbour.sendto(bytes(60_000), neighbour.getsockname())
    running.result()

    [result] = json.loads((tmp_path / "run.json").read_text())["rows"][0]["results"]
    assert 0 < result["median"] < 60_000
    assert list(result["details"]) == ["packets/s", "killed, s", "frozen, s"]


def test_profile_breaks_down_the_time_on_both_sides(tmp_path: Path) -> None:
    bench("profile", "--seconds", "0.5", "--json", str(tmp_path / "profile.json"))

    found = json.loads((tmp_path / "profile.json").read_text())["profiles"]["zmqagents"]
    assert found["calls_per_s"] > 0
    for side in ("caller", "server"):
        assert found[side]["groups"]["runtime"] > 0
        assert found[side]["groups"]["transport: sockets"] > 0


@pytest.fixture
def measuring() -> Iterator[tuple[subprocess.Popen[str], Sequence[psutil.Process]]]:
    """A bench that is in the middle of a measurement that takes long, and its processes."""
    command = [
        sys.executable,
        str(ROOT / "tools/bench"),
        "--rows",
        "publish,calls",
        "--peers",
        "zmqagents",
        "--seconds",
        "50",
    ]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as conductor:
        try:
            assert conductor.stderr is not None
            while "[1/" not in conductor.stderr.readline():
                assert conductor.poll() is None
            children = psutil.Process(conductor.pid).children(recursive=True)
            assert len(children) == 5
            yield conductor, children
        finally:
            conductor.kill()


@pytest.mark.parametrize("number", [signal.SIGINT, *soak(signal.SIGTERM)])
def test_bench_leaves_no_process_behind_when_terminated(
    measuring: tuple[subprocess.Popen[str], Sequence[psutil.Process]], number: signal.Signals
) -> None:
    conductor, children = measuring

    conductor.send_signal(number)

    _, said = conductor.communicate(timeout=DEADLINE_S)
    assert conductor.returncode == 128 + number, said
    assert f"Ended by {number.name}" in said
    assert not [child for child in children if child.is_running()]


@pytest.mark.soak
def test_bench_leaves_no_process_behind_when_it_is_killed(
    measuring: tuple[subprocess.Popen[str], Sequence[psutil.Process]],
) -> None:
    conductor, children = measuring

    conductor.kill()

    _, left = psutil.wait_procs(children, timeout=20)
    with contextlib.suppress(psutil.NoSuchProcess):
        assert not [child for child in left if child.status() != psutil.STATUS_ZOMBIE]
