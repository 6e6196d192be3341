"""A turn that ends with a request has neither failed nor been cancelled, in any framework."""

import asyncio

import pytest
from autogen_core import AgentId

from tests.integration.conversations import test_approvers_in_frameworks as frameworks
from tests.integration.conversations.conformance.script import call, plan
from tests.integration.conversations.test_local_callees import add_agent
from tests.integration.runtime.telemetry.test_tracing_across import Spans
from tests.support.clusters import within
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents.conversations import Conversation, host

pytestmark = pytest.mark.integration

_log_in_a_folder = frameworks._log_in_a_folder

FRAMEWORKS = ["agentchat", "agent_framework", "langgraph", "pydantic_ai"]


@pytest.fixture
def spans():
    return Spans()


@pytest.fixture
async def runtime(wired, spans):
    return await wired.host(state=MemoryRecordStore(RecordData()), tracer_provider=spans.provider)


async def errors_after_asking(runtime, spans, agent, text):
    """The errors in the statistics and the spans, after a job and a call have each ended with a request."""
    await host(runtime, agent, name="shop")
    assert (await within((await Conversation(runtime, "shop", "a").submit(text)).result())).requests
    assert (await Conversation(runtime, "shop", "b").send(text)).requests
    await asyncio.sleep(60)  # of virtual time, in which all cancelled handlers end
    counted = [row.error for row in (await runtime.stats()).handled if row.error]
    return counted + [span.status.description for span in spans.named("") if not span.status.is_ok]


def tool_named(name):
    return plan("a", [call(name)])


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_tool_that_asks_leaves_no_error(runtime, spans, framework):
    agent = frameworks.agent_with(framework, frameworks.guarded)
    assert await errors_after_asking(runtime, spans, agent, tool_named("guarded")) == []


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_approval_of_the_framework_leaves_no_error(runtime, spans, framework):
    assert await errors_after_asking(runtime, spans, frameworks.scripted(framework).plain(), frameworks.REFUND) == []


@pytest.mark.parametrize("framework", ["langgraph", "pydantic_ai"])
async def test_tool_that_asks_with_the_frameworks_exception_leaves_no_error(runtime, spans, framework):
    async def pay() -> str:
        """Pays."""
        if framework == "langgraph":
            return pytest.importorskip("langgraph.types").interrupt("Pay?")
        raise pytest.importorskip("pydantic_ai").ApprovalRequired

    assert await errors_after_asking(runtime, spans, frameworks.agent_with(framework, pay), tool_named("pay")) == []


async def test_local_callee_that_asks_leaves_no_error(runtime, spans):
    async def delegate() -> str:
        """Pays."""
        return await runtime.send_message("Pay", AgentId("relay", "1"))

    await add_agent(runtime, "relay", lambda _: runtime.send_message("Pay", AgentId("payments", "1")))
    await add_agent(runtime, "payments", lambda _: frameworks.guarded())
    agent = frameworks.agent_with("agentchat", delegate)
    assert await errors_after_asking(runtime, spans, agent, tool_named("delegate")) == []
