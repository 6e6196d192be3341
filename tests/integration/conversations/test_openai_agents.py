"""What is particular to the example adapter for OpenAI Agents. conformance/ has what all frameworks share."""

# ruff: noqa: E402

import pytest

agents = pytest.importorskip("agents", reason="is installed only from Python 3.11")

from agents.testing import ScriptedModel, assistant_message, function_call

from examples.other_frameworks.openai_adapter import OpenAIAgentsAdapter
from zmqagents.conversations import Conversation, host

pytestmark = pytest.mark.integration

agents.set_tracing_disabled(disabled=True)


@pytest.fixture
def hosted(here, there):
    async def hosted(agent, adapter=OpenAIAgentsAdapter):
        await host(there, agent, name="agent", adapter=adapter)
        await here.wait_for_agents("agent")
        return Conversation(here, "agent", "ann")

    return hosted


@pytest.mark.parametrize("as_handoff", [lambda agent: agent, agents.handoff], ids=["agent", "handoff"])
async def test_next_turn_goes_to_the_agent_that_has_taken_over(hosted, as_handoff):
    billing = agents.Agent("billing", model=ScriptedModel([[assistant_message("One")], [assistant_message("Two")]]))
    model = ScriptedModel([[function_call("transfer_to_billing", {}, call_id="1")]])
    chat = await hosted(agents.Agent("triage", model=model, handoffs=[as_handoff(billing)]))
    assert [(await (await chat.submit("Hi")).result()).text for _ in range(2)] == ["One", "Two"]


async def test_model_gets_only_the_last_turns(hosted):
    class Forgetful(OpenAIAgentsAdapter):
        max_turns = 2

    model = ScriptedModel([[assistant_message("Yes", item_id=f"m{number}")] for number in range(3)])
    chat = await hosted(agents.Agent("agent", model=model), Forgetful)
    for text in "abc":
        await chat.send(text)
    assert [item["content"][0]["text"] for item in model.calls[-1].input] == ["b", "Yes", "c"]
