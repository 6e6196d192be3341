"""The Python snippets of the guides run as printed, those of a page one after the other."""

from __future__ import annotations

import ast
import inspect
import re
import socket
from pathlib import Path
from typing import Any

import pytest

from examples.publisher_and_subscriber.subscriber import Subscriber
from examples.timeout_and_cancellation.worker import SlowWorker
from examples.versioned_serializer.orders import OrderSerializer
from examples.versioned_serializer.warehouse import Warehouse
from tests.integration.clusters import within
from zmqagents import ZmqAgentRuntime
from zmqagents.testing import AgentCluster

pytestmark = pytest.mark.integration
pytest_plugins = ["zmqagents.testing"]

ROOT = Path(__file__).parents[3]
# A block introduced by "`name.py`:" is a program of its own; see test_quickstart.py.
SNIPPET = re.compile(r"(?<!\.py`:\n\n)^```python\n(.*?)^```", flags=re.DOTALL | re.MULTILINE)
GUIDES = {
    str(page.relative_to(ROOT)): "".join(SNIPPET.findall(page.read_text()))
    for pattern in ("README.md", "docs/*.md", "examples/**/*.md")
    for page in sorted(ROOT.glob(pattern))
}


@pytest.fixture(autouse=True)
def _own_collector_port(monkeypatch):
    """Keeps the guides' exporters away from a collector that may be running on this machine."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{reserved.getsockname()[1]}")
        yield


async def host_agents_of_the_examples(runtime: ZmqAgentRuntime) -> None:
    runtime.add_message_serializer(OrderSerializer())
    await Subscriber.register(runtime, "subscriber", Subscriber)
    await SlowWorker.register(runtime, "slow_worker", SlowWorker)
    await Warehouse.register(runtime, "warehouse", Warehouse)
    await runtime.start()


async def run(code: str, names: dict[str, Any]) -> None:
    """Run statements that may await at the top."""
    statements = compile(code, "<snippet>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    result = eval(statements, names)
    if inspect.iscoroutine(result):
        await result


@pytest.mark.parametrize("guide", [name for name, snippets in GUIDES.items() if snippets])
async def test_snippets_of_a_guide_run_as_printed(
    guide: str, agent_cluster: AgentCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for package in ("agent_framework_orchestrations", "pydantic_ai"):
        if f"from {package.removesuffix('_orchestrations')} import" in GUIDES[guide]:
            pytest.importorskip(package, reason="needs Python 3.11")
    for name, value in agent_cluster.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("ZMQAGENTS_STATE")  # programs keep states, tests of programs don't
    await host_agents_of_the_examples(agent_cluster.runtime())
    names: dict[str, Any] = {"__name__": "__main__"}
    try:
        await within(run(GUIDES[guide], names))
    finally:
        if "runtime" in names:
            await names["runtime"].close()
        if "provider" in names:
            names["provider"].shutdown(timeout_millis=100)
    printed = capsys.readouterr().out
    for promised in re.findall(r"^ *print\(.*\)  # (.*)$", GUIDES[guide], flags=re.MULTILINE):
        assert promised in printed
