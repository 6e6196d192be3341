"""AutoGen's design patterns give the same result on four processes as on its own runtime."""

from __future__ import annotations

import pytest
import pytest_asyncio
from autogen_core import SingleThreadedAgentRuntime, TopicId

from tests.integration.runtime.patterns import ATTACHMENT, PROCESSES, Note, Role, register
from tests.support.clusters import new_name, within
from tests.support.processes import programs
from zmqagents import ZmqAgentRuntime

pytestmark = pytest.mark.asyncio(loop_scope="module")

CHAT = "tea, poet after 1, critic after 2, poet after 3, critic after 4, poet after 5, critic after 6"
PATTERNS = pytest.mark.parametrize(
    ("topic", "task", "expected"),
    [
        pytest.param("outline", "tea", "proofread(draft(outline(tea)))", id="sequential workflow"),
        pytest.param("chat", "tea", CHAT, id="group chat"),
        pytest.param("triage", "refund sale refund", "refund#1 sale#2 refund#3", id="handoffs"),
        pytest.param("debate", "8", "30 32 34", id="debate"),
        pytest.param("author", "code", "code + tests + docs + approved", id="reflection"),
    ],
)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def settings():
    """For a runtime that joins the three hosts, which all tests share."""
    shared = {"cluster": new_name(), "discovery": "none", "listen": "loopback", "seeds": []}
    async with programs() as launch:
        for share in range(len(PROCESSES)):
            host = await launch("pattern_host", share=share, **shared)
            shared["seeds"].append((await host.report("started"))["endpoint"])
        yield shared


async def results_of(runtime, topic, task):
    results = []

    class Collector(Role):
        async def react(self, note):
            results.append(note.text)

    await register(runtime, {"result": Collector})
    runtime.start()
    try:
        await runtime.publish_message(Note(task, attachment=ATTACHMENT), TopicId(topic, topic))
        await within(runtime.stop_when_idle())
    finally:
        await runtime.close()
    return results


@PATTERNS
async def test_pattern_on_autogens_runtime(topic, task, expected):
    runtime = SingleThreadedAgentRuntime()
    for roles in PROCESSES:
        await register(runtime, roles)
    assert await results_of(runtime, topic, task) == [expected]


@PATTERNS
async def test_pattern_on_separate_processes(settings, topic, task, expected):
    assert await results_of(ZmqAgentRuntime(**settings), topic, task) == [expected]
