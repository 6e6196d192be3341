"""What ``top`` draws in a terminal of 80 columns, and prints without one."""

import pytest
from rich.console import Console

from zmqagents.admin.monitor import ClusterSummary, ProcessSummary, QueueSummary, TrafficSummary
from zmqagents.cli.top import _print, _render

LONG = "chat-backend-worker-deployment-7d9f8b6c5d"


def screen(summary):
    console = Console(width=80, color_system=None)
    with console.capture() as captured:
        console.print(_render(summary, "shop", 80, 24))
    return [" ".join(line.split()) for line in captured.get().splitlines()]


@pytest.mark.parametrize("pattern", [LONG + "-{}", "{}-" + LONG, LONG + "-{}-" + LONG])
def test_long_process_names_stay_distinct(pattern):
    processes = [ProcessSummary(pattern.format(number), "", "up", TrafficSummary()) for number in range(3)]
    assert len({line for line in screen(ClusterSummary(processes, [], [])) if " up " in line}) == 3


@pytest.mark.parametrize("name", [LONG, LONG * 3])
def test_long_agent_type_is_not_cut(name):
    queue = QueueSummary(name, 192, 8, 8, 31.0, 12.0, 29.0, 3, 40, 75.0)
    lines = screen(ClusterSummary([], [], [], [queue]))
    assert name in "".join(lines)
    assert lines[-2] == "8/8 192 31 s 12 s 29 s 3 40 75 s"


def test_blocked_work_is_named_below_the_title():
    queue = QueueSummary("support", 0, 0, 0, 0.0, 0.0, 0.0, 0, 0, 0.0, blocked=12)
    assert screen(ClusterSummary([], [], [], [queue]))[1].startswith("support has 12 blocked messages")


def test_queue_has_its_depth_waiting_times_and_jobs():
    queue = QueueSummary("support", 192, 8, 8, 31.0, 12.0, 29.0, 3, 40, 75.0)
    assert "support 8/8 192 31 s 12 s 29 s 3 40 75 s" in screen(ClusterSummary([], [], [], [queue]))


def test_tables_are_printed_apart_from_the_notes_without_a_terminal(capsys):
    process = ProcessSummary(LONG, "", "up", TrafficSummary())
    queue = QueueSummary("support", 0, 0, 0, 0.0, 0.0, 0.0, 0, 0, 0.0, blocked=12)
    _print(ClusterSummary([process], [], [], [queue]), "shop", as_json=False)
    tables, notes = capsys.readouterr()
    assert [LONG, "up"] in [line.split()[:2] for line in tables.splitlines()]
    assert "support has 12 blocked messages" in notes


def test_empty_cluster_is_explained_without_a_terminal(capsys):
    _print(ClusterSummary([], [], []), "shop", as_json=False)
    tables, notes = capsys.readouterr()
    assert not tables
    assert "no processes found in cluster 'shop'" in notes
