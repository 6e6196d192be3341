"""Errors name the extra that is missing."""

from __future__ import annotations

import subprocess
import sys
from importlib import metadata

import pytest

from tests.support.processes import ROOT
from tests.support.timeouts import DEADLINE_S
from zmqagents import _extras

COMMAND = "from zmqagents.cli.main import app; app([{!r}, '--discovery', 'none'])"
PRODUCER = "from zmqagents import ZmqAgentRuntime; ZmqAgentRuntime().metric_producer()"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "code", "extra"),
    [
        ("grpc", COMMAND.format("gateway"), "grpc"),
        ("jsonschema", COMMAND.format("mcp"), "mcp"),
        ("sse_starlette", "import zmqagents.http", "http"),
        ("uvicorn", COMMAND.format("dashboard"), "dashboard"),
        ("opentelemetry.sdk", PRODUCER, "otel"),
    ],
    ids=lambda text: text if len(text) < 20 else "",
)
def test_feature_without_its_extra_says_what_to_install(module, code, extra):
    command = [sys.executable, "-c", f"import sys; sys.modules[{module!r}] = None; {code}"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert ended.returncode == 1
    assert ended.stderr.splitlines()[-1].endswith(_extras.install_hint(extra))


@pytest.mark.parametrize(
    ("origin", "command"),
    [
        ({}, "'zmqagents[http,redis]'"),
        ({"url": "https://example.org/z.zip"}, "'zmqagents[http,redis] @ https://example.org/z.zip'"),
        ({"url": "file:///my%20code/clone", "dir_info": {}}, "'/my code/clone[http,redis]'"),
        ({"url": "file:///clone", "dir_info": {"editable": True}}, "-e '/clone[http,redis]'"),
        (
            {"url": "https://git.example/z.git", "vcs_info": {"vcs": "git", "commit_id": "f3eb68a"}},
            "'zmqagents[http,redis] @ git+https://git.example/z.git@f3eb68a'",
        ),
    ],
)
def test_hint_installs_from_where_the_package_came_from(monkeypatch, origin, command):
    monkeypatch.setattr(_extras, "_origin", lambda: origin)
    assert _extras.install_hint("http", "redis") == f"install it: pip install {command}"


@pytest.mark.parametrize(("files", "source"), [(["METADATA", "RECORD"], "zmqagents"), (["PKG-INFO"], ROOT)])
def test_hint_tells_an_install_from_an_index_from_a_clone_on_the_path(monkeypatch, tmp_path, files, source):
    for name in files:
        (tmp_path / name).write_text("zmqagents")
    monkeypatch.setattr(metadata, "distributions", lambda **_: [metadata.PathDistribution(tmp_path)])
    assert _extras.install_hint("http") == f"install it: pip install '{source}[http]'"
