"""When a submitter asks a home to read its queue again."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from zmqagents.runtime.durable.jobs.continuity import Continuity

AGENT = "worker/1"


@pytest.fixture
def hosts():
    return [b"old"]


@pytest.fixture
def continuity(hosts):
    view = SimpleNamespace(hosts_digest=lambda _: b"".join(hosts), home=lambda _: next(iter(hosts), None))
    view.hosts = lambda _: dict.fromkeys(hosts)
    return Continuity(view)


def submit(continuity, home):
    ticket = continuity.begin(AGENT, home)
    continuity.accepted(ticket)
    return ticket.must_rescan


def test_stable_hosts_never_rescan(continuity):
    assert [submit(continuity, b"old") for _ in range(3)] == [False] * 3


def test_only_new_hosts_rescan_after_joins(continuity, hosts):
    during_join = continuity.begin(AGENT, b"old")
    hosts.append(b"new")
    continuity.accepted(during_join)
    hosts.append(b"newer")
    assert [submit(continuity, home) for home in (b"old", b"new", b"newer", b"new")] == [False, True, True, False]


def test_each_home_rescans_once_after_a_host_has_gone(continuity, hosts):
    hosts.append(b"gone")
    submit(continuity, b"gone")
    hosts[:] = [b"old", b"new"]
    assert [submit(continuity, home) for home in (b"new", b"new", b"old", b"old")] == [True, False, True, False]


def test_job_that_a_former_home_accepts_late_causes_another_rescan(continuity, hosts):
    late = continuity.begin(AGENT, b"old")
    hosts[:] = [b"new"]
    submit(continuity, b"new")
    continuity.accepted(late)
    assert [submit(continuity, b"new") for _ in range(2)] == [True, False]


def test_first_host_rescans_for_jobs_that_the_submitter_has_stored(continuity, hosts):
    hosts.clear()
    assert not submit(continuity, b"own")
    hosts.append(b"new")
    assert submit(continuity, b"new")
