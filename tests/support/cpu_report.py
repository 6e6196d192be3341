"""A pytest plugin that lists the test files that took the most CPU time.

A child process counts once it has been waited for. A fixture that several files share counts for the file that sets it
up, and its processes count for the file that stops them. Windows reports no time for child processes.
"""

from __future__ import annotations

import os
from collections import Counter

import pytest


def _children_s(times: os.times_result) -> float:
    return times.children_user + times.children_system


class CpuReport:
    """Measures where the tests run, and adds up where their reports arrive; under xdist, these processes differ."""

    def __init__(self, files: int) -> None:
        self._files = files
        self._total_s: Counter[str] = Counter()
        self._children_s: Counter[str] = Counter()
        self._before = os.times()

    def pytest_runtest_logstart(self):
        self._before = os.times()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        before, now = self._before, os.times()
        self._before = now
        # xdist sends a report's extra attributes along with it.
        report.own_cpu_s = (now.user + now.system) - (before.user + before.system)
        report.children_cpu_s = _children_s(now) - _children_s(before)
        return report

    def pytest_runtest_logreport(self, report):
        if hasattr(report, "own_cpu_s"):  # xdist itself writes the report for a worker that crashed
            self._total_s[report.fspath] += report.own_cpu_s + report.children_cpu_s
            self._children_s[report.fspath] += report.children_cpu_s

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section("CPU seconds: in total, and in child processes")
        rows = [(total_s, self._children_s[file], file) for file, total_s in self._total_s.most_common(self._files)]
        rows.append((self._total_s.total(), self._children_s.total(), "all files"))
        for total_s, children_s, name in rows:
            terminalreporter.line(f"{total_s:7.1f} {children_s:7.1f}  {name}")
