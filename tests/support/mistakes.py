"""Fails a test of the manual or of an example if the runtime has warned of a mistake in it.

It reads what pytest has captured, so a test that collects a program's log itself must print it.
"""

from collections.abc import Generator

import pytest

# The tests of these warnings use the same constants, so a new wording can't disable the check.
NOT_PERSISTED = "is not persisted, so its agents restart empty"
NO_SUBSCRIBERS = "has no subscribers, and is dropped"
HUNG_REMINDER = "skips its occurrences until it ends"
BLOCKED_HOST = "a BlockingClient blocks the event loop"
ENDED_EXCHANGE = "stop_when() did not deliver"
SHARED_AGENTS = "so they share its agents"
REPLACED_STATE = "continues from its stored state"
UNANNOUNCED = "are not announced, and get their messages only while"
COPIED_STORE = "but use two copies of one store"
IGNORED_EVENTS = "only with @rpc, so they ignore them"
IMMOVABLE = "movable=True moves no active agent"
IDLE_HOSTS = "but can't take any of this one's load"
TOO_MANY_HOSTS = "has more hosts than per_cluster"
SHARED_SESSION = "which shows each the messages of the others"
SHARED_WORKFLOW = "serves several conversations"
UNSUPPORTED_RELEASE = "supports no mixed cluster"
# No crash or partition causes these, so tools/chaos fails on them too.
OF_DESIGN = (NOT_PERSISTED, IGNORED_EVENTS, IMMOVABLE, IDLE_HOSTS, TOO_MANY_HOSTS, SHARED_SESSION, COPIED_STORE)
WARNINGS = (
    *OF_DESIGN,
    NO_SUBSCRIBERS,
    HUNG_REMINDER,
    BLOCKED_HOST,
    ENDED_EXCHANGE,
    SHARED_AGENTS,
    REPLACED_STATE,
    UNANNOUNCED,
    SHARED_WORKFLOW,
    UNSUPPORTED_RELEASE,
)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "teardown" and report.passed:  # that report has the output of all phases
        lines = [line for _, output in report.sections for line in output.splitlines()]
        mistakes = [line for line in lines if any(warning in line for warning in WARNINGS)]
        if mistakes:
            report.outcome = "failed"
            report.longrepr = "\n".join(["code that users copy has logged a mistake:", *mistakes])
    return report
