"""``zmqagents doctor`` tests the installed frameworks in isolation, and ``host`` says when to run it."""

import logging
import select
import socket
import sys
import tempfile

import psutil
import pytest
from pydantic_ai import Agent

from tests.support.clusters import new_name
from tests.support.commands import run
from tests.support.refactorings import refactor
from zmqagents.cli.checks import frameworks
from zmqagents.cli.checks.findings import Severity
from zmqagents.cli.checks.frameworks import check_framework, select_frameworks
from zmqagents.conversations import host
from zmqagents.conversations.hosting import registration
from zmqagents.conversations.private_names import NEWEST_TESTED

pytestmark = [pytest.mark.integration, pytest.mark.real_start]


@pytest.fixture
def server():
    """The address of a server to which nothing may connect."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        assert select.select([listener], [], [], 0)[0] == []


def fake_release(folder, version, source):
    """Write a release of Pydantic AI that consists of this source. Returns the folder."""
    (folder / "pydantic_ai.py").write_text(source)
    (info := folder / f"pydantic_ai_slim-{version}.dist-info").mkdir()
    (info / "METADATA").write_text(f"Name: pydantic-ai-slim\nVersion: {version}\n")
    return str(folder)


async def doctor(*options, **environment):
    return await run("doctor", "--cluster", new_name(), "--discovery", "none", "--wait", "0", *options, **environment)


def test_installed_frameworks_are_tested_unless_some_are_named():
    assert {"agentchat", "langgraph", "pydantic-ai"} <= set(select_frameworks(None))
    assert select_frameworks("langgraph, agentchat") == ["agentchat", "langgraph"]
    assert select_frameworks("none") == []


async def test_unknown_framework_is_a_usage_error():
    done = await doctor("--frameworks", "langraph")
    assert done.status == 2
    assert "pydantic-ai, none" in done.stderr


@pytest.mark.parametrize("extra", select_frameworks(None))
async def test_framework_passes_whatever_the_environment_and_the_folder_hold(extra, server, tmp_path, monkeypatch):
    variables = {
        "BROKER_URL": f"tcp://{server}",
        "LANGSMITH_ENDPOINT": f"http://{server}",
        "LANGSMITH_TRACING": "true",
        "PYTHONPATH": str(tmp_path),
        "ZMQAGENTS_SEEDS": f"tcp://{server}",
        "ZMQAGENTS_STATE": f"redis://{server}",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    (tmp_path / ".env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    for module in ("sitecustomize", "agent_framework", "autogen_agentchat", "langgraph", "pydantic_ai"):
        (tmp_path / f"{module}.py").write_text("raise SystemExit('a file of the project has run')")
    before = set(tmp_path.iterdir())
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # as python -m does
    finding = await check_framework(extra)
    assert finding.status is Severity.OK, finding
    assert set(tmp_path.iterdir()) == before


async def test_doctor_fails_when_a_retry_pays_twice(tmp_path):
    refactor("pydantic_ai", "run bypasses iter", tmp_path)
    done = await doctor("--frameworks", "pydantic-ai", PYTHONPATH=str(tmp_path))
    assert done.status == 1
    assert "payments: 2 instead of 1" in done.stdout
    assert f"pydantic-ai-slim=={NEWEST_TESTED['pydantic-ai-slim']}" in done.stdout


@pytest.mark.parametrize(
    ("version", "source", "status", "seen", "advice"),
    [
        ("0.1.0", "", Severity.WARN, "Error", "to host its agents, upgrade to"),
        ("99.0.0", "raise SystemExit('broken')", Severity.FAIL, "status 1: broken", "or downgrade to"),
        ("99.0.0", "import urllib.request as r; r.urlopen('http://{}')", Severity.FAIL, "no network", "downgrade"),
    ],
    ids=["too old", "crashes", "calls home"],
)
async def test_unusable_release_is_reported(*, version, source, status, seen, advice, server, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(fake_release(tmp_path, version, source.format(server)))
    finding = await check_framework("pydantic-ai")
    assert finding.status is status
    assert seen in finding.seen
    assert advice in finding.advice


async def test_probe_is_killed_when_its_time_is_up(monkeypatch):
    monkeypatch.setattr(frameworks, "TIMEOUT_S", 0.01)
    before = set(psutil.Process().children())
    assert "did not finish" in (await check_framework("langgraph")).seen
    assert set(psutil.Process().children()) <= before


async def test_missing_temporary_folder_is_only_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    assert (await check_framework("langgraph")).status is Severity.WARN


@pytest.mark.parametrize(("tested", "levels"), [("2.0.0", [logging.WARNING]), ("99.0.0", [])])
async def test_host_names_doctor_once_if_its_framework_is_newer(tested, levels, cluster, caplog, monkeypatch):
    monkeypatch.setitem(NEWEST_TESTED, "pydantic-ai-slim", tested)
    monkeypatch.setitem(NEWEST_TESTED, "langgraph", "1.0.0")
    registration.logger.forget("framework-untested")
    caplog.set_level(logging.INFO, "zmqagents")
    runtime = await cluster.host()
    for name in ("sales", "support"):
        await host(runtime, Agent("test"), name=name)
    assert [one.levelno for one in caplog.records if "`zmqagents doctor`" in one.getMessage()] == levels


async def test_host_advises_a_downgrade_if_a_newer_framework_lacks_a_module(cluster, monkeypatch):
    monkeypatch.setitem(NEWEST_TESTED, "pydantic-ai-slim", "2.0.0")
    monkeypatch.delitem(sys.modules, "zmqagents.pydantic_ai", raising=False)
    monkeypatch.setitem(sys.modules, "zmqagents.pydantic_ai.adapter", None)
    with pytest.raises(ImportError, match=r"or downgrade .*: pip install pydantic-ai-slim==2\.0\.0$"):
        await host(await cluster.host(), Agent("test"), name="support")
