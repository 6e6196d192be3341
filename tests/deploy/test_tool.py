"""tools/deploy-test counts every failure, touches only what it was given, and cleans up. The engines are fakes."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.deploy.files import ROOT
from tests.support.timeouts import DEADLINE_S
from tools.chaos_program.day.people import Browser
from tools.deploy_test_program.commands import DeployError
from tools.deploy_test_program.inside.counting import CountingTransport
from tools.deploy_test_program.kubernetes import Kubernetes
from tools.deploy_test_program.site import Build
from tools.deploy_test_program.trial import Outcome

# Notes its arguments. At the verb that deploys, it does what the test says.
FAKE = """#!/bin/sh
echo "${0##*/} $*" >> "$CALLS"
case " $* " in
  *" config "*) echo '{"services": {"server": {"command": []}}}' ;;
  *" up "* | *" apply "*) eval "$AT_START" ;;
esac
"""


def run_tool(folder: Path, *arguments: str, at_start: str = "exit 1") -> tuple[int, list[str]]:
    """Its exit status, and the commands that it has run."""
    calls = folder / "calls"
    calls.touch()
    for name in ("docker", "kubectl", "push"):
        (folder / name).write_text(FAKE)
        (folder / name).chmod(0o755)
    variables = {"PATH": f"{folder}:{os.defpath}", "TMPDIR": str(folder), "CALLS": str(calls), "AT_START": at_start}
    command = [sys.executable, ROOT / "tools" / "deploy-test", *arguments]
    done = subprocess.run(command, env=variables, capture_output=True, check=False, timeout=DEADLINE_S)
    return done.returncode, calls.read_text().splitlines()


@pytest.mark.parametrize(
    "arguments",
    [
        ["--no-compose"],
        ["--push", "push"],
        ["--context", ""],
        ["--repeat", "-1"],
        ["--drain-node"],
        ["--lose-node", "push"],
        ["--context", "mine", "--lose-node", ""],
        ["--context", "mine", "--drain-node", "--repeat", "0"],
    ],
)
def test_invalid_arguments_run_nothing(tmp_path: Path, arguments: list[str]) -> None:
    assert run_tool(tmp_path, *arguments) == (2, [])


def test_failed_start_removes_the_compose_project_and_uses_no_cluster(tmp_path: Path) -> None:
    status, calls = run_tool(tmp_path)
    assert status == 2
    assert calls[-3].startswith("docker compose down --volumes")
    assert all(call.startswith("docker ") for call in calls)


def test_ctrl_c_removes_the_namespace_and_the_images(tmp_path: Path) -> None:
    arguments = "--context", "mine", "--no-compose", "--push", "push --quiet"
    status, calls = run_tool(tmp_path, *arguments, at_start="kill -INT $PPID")
    [image] = [call.removeprefix("push --quiet ") for call in calls if call.startswith("push")]
    name = image.partition(":")[2]
    assert status == 130
    assert calls[-3:] == [
        f"kubectl --context mine --namespace {name} delete namespace {name} --ignore-not-found",
        f"docker image rm {image}",
        f"docker image rm zmqagents-example:{name}",
    ]
    assert all(call.startswith("kubectl --context mine ") for call in calls if call.startswith("kubectl"))


def events_on(monkeypatch: pytest.MonkeyPatch, nodes: dict[str, str], calls: list[str], **flags: Any) -> dict[str, Any]:
    """The events of a fake cluster, given the node of each role's pod. Its drains fail."""
    pods = [
        {"metadata": {"name": role, "labels": {"app": role}}, "spec": {"nodeName": node}, "status": {}}
        for role, node in nodes.items()
    ]

    def run(*command: str) -> str:
        calls.append(" ".join(command).removeprefix("kubectl --context mine --namespace test "))
        if "drain" in command:
            raise DeployError("a budget blocks it")
        return json.dumps({"items": pods if "Pod" in command else []})

    monkeypatch.setattr("tools.deploy_test_program.kubernetes.run", run)
    monkeypatch.setattr("tools.deploy_test_program.kubernetes.POLL_S", 0)
    site = Kubernetes(Build("test", Path(), "image", None), "mine", **flags)
    return dict(site.planned() + site.unplanned(lambda **_: None))


def test_no_node_is_disturbed_without_a_flag(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not [name for name in events_on(monkeypatch, {}, []) if "node" in name]


def test_node_is_uncordoned_after_a_failed_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    events = events_on(monkeypatch, {"database": "one", "load": "one", "worker": "two"}, calls, drains=True)
    with pytest.raises(DeployError, match="budget"):
        events["drain a node"]()
    assert calls[-1] == "uncordon two"


def test_node_of_the_database_is_never_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []
    events = events_on(monkeypatch, {"database": "one", "worker": "one", "server": "two"}, calls, lose_command="off")
    with pytest.raises(DeployError, match="three nodes"):
        events["lose a node"]()
    assert calls == ["get Pod --output json"]


async def test_failed_requests_count_although_their_repeat_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tools.chaos_program.day.people.POLL_S", 0)
    head = b"HTTP/1.1 %d X\r\nconnection: close\r\ncontent-length: 2\r\n\r\n"
    responses = [b"", head % 503 + b"{}", head % 200 + b"{", head % 202 + b"{}"]

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(responses.pop(0))
        writer.close()

    transport = CountingTransport()
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with httpx.AsyncClient(base_url=url, transport=transport, timeout=DEADLINE_S) as http:
            await Browser(http, "token").request("GET", "/")
    assert (transport.counts.requests, len(transport.counts.failures), transport.counts.accepted) == (4, 3, 1)


@pytest.mark.parametrize(
    ("changes", "has_passed"),
    [
        ({}, True),
        ({"failures": ["503"]}, False),
        ({"failures": ["503"], "is_planned": False}, True),
        ({"lost": ["a turn"], "is_planned": False}, False),
        ({"killed_for_memory": ["worker"]}, False),
        ({"crashed": ["worker"]}, False),
        ({"accepted": 0}, False),
    ],
)
def test_only_an_unplanned_event_may_fail_requests(changes: dict[str, object], has_passed: bool) -> None:
    good = Outcome("roll", True, 1.0, [], requests=9, accepted=3, resumed=1, failures=[], crashed=[])
    assert replace(good, **changes).has_passed is has_passed
