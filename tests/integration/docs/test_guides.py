"""Each Python block of the guides is a file that runs as printed."""

from __future__ import annotations

import asyncio
import inspect
import re
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters import within
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation
from zmqagents.testing import AgentCluster

pytestmark = pytest.mark.integration
pytest_plugins = ["zmqagents.testing"]

ROOT = Path(__file__).parents[3]
# A block introduced by "`name.py`:" works together with other files; see test_quickstart.py and test_tutorial.py.
BLOCK = re.compile(r"(?<!\.py`:\n\n)^```python\n(.*?)^```", flags=re.DOTALL | re.MULTILINE)
BLOCKS = {
    f"{page.relative_to(ROOT)}-{number}": code
    for pattern in ("README.md", "docs/**/*.md", "examples/**/*.md")
    for page in sorted(ROOT.glob(pattern))
    if "node_modules" not in page.parts
    for number, code in enumerate(BLOCK.findall(page.read_text()), start=1)
}


@pytest.fixture(autouse=True)
def _own_collector_port(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keeps the guides' exporters away from a collector that may be running on this machine."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{reserved.getsockname()[1]}")
        yield


async def take_a_turn_with_each_hosted_agent(code: str, setup: Any) -> None:
    runtime = ZmqAgentRuntime(state="sqlite:worker.db")
    async with AsyncExitStack() as stack:
        stack.push_async_callback(runtime.close)
        if inspect.isasyncgenfunction(setup):
            await stack.enter_async_context(asynccontextmanager(setup)(runtime))
        else:
            await setup(runtime)
        if "runtime.start()" not in code:
            await runtime.start()
        for name in re.findall(r'await host\(.*\bname="(\w+)"', code):
            chat = Conversation(runtime, name, "ann")
            response = await (await chat.submit("Hello")).result()
            if response.requests:
                response = await chat.send(answers=dict.fromkeys((one.id for one in response.requests), True))
            assert response.text


@pytest.mark.parametrize("block", BLOCKS)
async def test_block_of_a_guide_runs_as_a_file(
    block: str,
    agent_cluster: AgentCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    code = BLOCKS[block]
    assert not re.search(r"^(from|import) examples\b", code, flags=re.MULTILINE), "the wheel has no examples"
    for package in ("agent_framework_orchestrations", "agents", "pydantic_ai"):
        if f"from {package.removesuffix('_orchestrations')} import" in code:
            pytest.importorskip(package)
    for name, value in agent_cluster.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    await agent_cluster.runtime().start()  # the seed through which the block's runtimes meet
    names: dict[str, Any] = {"__name__": "__main__"}
    try:
        # In a thread, because the block calls asyncio.run.
        await within(asyncio.to_thread(exec, compile(code, block, "exec", dont_inherit=True), names))
        if "setup" in names:
            await within(take_a_turn_with_each_hosted_agent(code, names["setup"]))
    finally:
        if "provider" in names:
            names["provider"].shutdown(timeout_millis=100)
    printed = capsys.readouterr().out
    for promised in re.findall(r"^ *print\(.*\)  # (.*)$", code, flags=re.MULTILINE):
        assert promised in printed
