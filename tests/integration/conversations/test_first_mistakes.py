"""The first mistakes with a conversation get a message that names the way out."""

import asyncio

import pytest
from typer.testing import CliRunner

from tests.integration.conversations.plain import PlainAgent, echo
from tests.support.agents import Counter, agent
from tests.support.clusters import within
from tests.support.messages import Number
from zmqagents import SerializationError
from zmqagents.cli.main import app
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host

pytestmark = pytest.mark.integration

USES = {
    "send": lambda chat: chat.send("Hi"),
    "stream": lambda chat: anext(chat.stream("Hi")),
    "submit": lambda chat: chat.submit("Hi"),
    "history": lambda chat: chat.history(),
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
async def test_conversation_with_a_core_agent_names_host(here, there, use):
    await Counter.register(there, "counter", Counter)
    await here.send_message(Number(1), agent("counter", "ann"))
    for runtime, error in [(here, SerializationError), (there, TypeError)]:
        with pytest.raises(error, match=r"needs an agent that was passed to host\(\)"):
            await within(use(Conversation(runtime, "counter", "ann")))


async def test_host_names_the_order_of_its_arguments(there):
    with pytest.raises(TypeError, match="takes the runtime first"):
        await host(PlainAgent(echo), there)


async def test_empty_list_of_approvals_says_where_a_users_own_request_is(there, store):
    async def refund(_):
        await ask("Refund order 17?", kind="approval")

    await host(there, refund, name="shop", adapter=FunctionAdapter)
    assert (await Conversation(there, "shop", "ann").send("Hi")).requests
    listed = await asyncio.to_thread(CliRunner().invoke, app, ["approvals", "list", "--state", store])
    assert "own user aren't listed: `zmqagents inspect" in " ".join(listed.output.split())
    inspect = ["inspect", "shop/ann", "--state", store, "--discovery", "none", "--wait", "0"]
    shown = await asyncio.to_thread(CliRunner().invoke, app, inspect)
    assert "Refund order 17?" in shown.output
