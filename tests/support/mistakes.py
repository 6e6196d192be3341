"""Fails a test of the manual or of an example if the runtime has warned of a mistake in it.

A folder's conftest.py imports both the fixture and the hook. The programs that a test starts report their mistakes on
standard error, so a test that collects a program's output itself must print it.
"""

import logging
import os
import subprocess
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

# The tests of these warnings use the same constants, so a wrong name can't disable the check.
NOT_PERSISTED = "state-not-persisted"
NO_SUBSCRIBERS = "event-unsubscribed"
HUNG_REMINDER = "reminder-overdue"
BLOCKED_HOST = "blocking-client-in-host"
ENDED_EXCHANGE = "events-withheld"
UNANNOUNCED = "instances-unannounced"
COPIED_STORE = "store-copied"
YIELDED_STORE = "store-yielded"
IGNORED_EVENTS = "events-ignored"
IMMOVABLE = "movable-ineffective"
IDLE_HOSTS = "hosts-idle"
# No crash or partition causes these, so tools/chaos fails on them too.
OF_DESIGN = (NOT_PERSISTED, IGNORED_EVENTS, IMMOVABLE, IDLE_HOSTS, COPIED_STORE, YIELDED_STORE)
WARNINGS = (
    *OF_DESIGN,
    NO_SUBSCRIBERS,
    HUNG_REMINDER,
    BLOCKED_HOST,
    ENDED_EXCHANGE,
    UNANNOUNCED,
)

_HOOK_FOLDER = Path(__file__).with_name("mistake_hook")
_FORK_SERVER = Path(__file__).with_name("fork_server.py")
_MARK = "logged mistake: "  # as that hook writes it
_own_mistakes: list[str] = []
"""What this process has logged since the last test's report."""


def name_of(record: logging.LogRecord) -> str | None:
    """Not the package's own function, since ``tools/simulate --compare`` runs this file on commits that lack it."""
    return getattr(record, "zmqagents_name", None)


def messages_named(caplog: pytest.LogCaptureFixture, name: str) -> list[str]:
    """The sentences of the captured records with that name."""
    return [record.getMessage() for record in caplog.records if name_of(record) == name]


class _Collector(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if name_of(record) in WARNINGS:
            _own_mistakes.append(f"{_MARK}[{name_of(record)}] {record.getMessage()}")


@pytest.fixture(scope="module", autouse=True)
def watch_for_mistakes() -> Iterator[None]:
    """Collect the mistakes of this process, and give the hook to each program that it starts."""
    start: Any = subprocess.Popen.__init__

    def start_with_hook(process: Any, args: Any, *others: Any, env: Any = None, **options: Any) -> None:
        is_fork_server = isinstance(args, list) and _FORK_SERVER in args  # it serves other folders too
        if not is_fork_server:
            env = dict(os.environ if env is None else env, TESTS_MISTAKES=" ".join(WARNINGS))
            env["PYTHONPATH"] = os.pathsep.join(str(path) for path in (env.get("PYTHONPATH"), _HOOK_FOLDER) if path)
        start(process, args, *others, env=env, **options)

    logger, collector = logging.getLogger("zmqagents"), _Collector(logging.WARNING)
    logger.addHandler(collector)
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(subprocess.Popen, "__init__", start_with_hook)
        yield
    logger.removeHandler(collector)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "teardown":  # that report has the output of all phases
        lines = [line for _, output in report.sections for line in output.splitlines()]
        mistakes = [*_own_mistakes, *(line for line in lines if _MARK in line)]
        _own_mistakes.clear()
        if mistakes and report.passed:
            report.outcome = "failed"
            report.longrepr = "\n".join(["code that users copy has logged a mistake:", *mistakes])
    return report
