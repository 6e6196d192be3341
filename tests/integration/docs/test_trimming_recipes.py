"""The manual's recipes for long conversations bound the prompt, and let a provider cache most of it."""

import ast
import json
import re
from itertools import pairwise
from pathlib import Path

import pytest

from tests.integration.conversations import real_clients
from tests.integration.conversations.real_clients import Shop
from tests.support.clusters import within
from tests.support.strict_provider import ANSWER, StrictProvider
from zmqagents.conversations import Conversation, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

DOCS = Path(__file__).parents[3] / "docs"
MAX_TURNS, BATCH_TURNS = 20, 10


def recipe(page, containing):
    """Return what a block of the manual defines, without running its program."""
    blocks = re.findall(r"```py(?:thon)?\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    [module] = [ast.parse(block) for block in blocks if containing in block]
    module.body = [statement for statement in module.body if not isinstance(statement, ast.Expr)]
    names = {"__name__": __name__}
    exec(compile(module, page, "exec"), names)
    return names


def pydantic_ai(*arguments):
    pytest.importorskip("pydantic_ai")
    names = recipe("pydantic-ai.md", "def last_turns")
    return real_clients.pydantic_ai(*arguments, capabilities=[names["ProcessHistory"](names["last_turns"])]), None


def langgraph(*arguments):
    before_agent = pytest.importorskip("langchain.agents.middleware").before_agent
    trim = recipe("langgraph.md", "def trim")["trim"]
    return real_clients.langgraph(*arguments, [before_agent(lambda state, _: trim(state), name="trim")]), None


def openai_agents(*arguments):
    return real_clients.openai_agents(*arguments), recipe("openai-agents.md", "SessionSettings")["options"]


def agentchat(*arguments):
    return real_clients.agentchat(*arguments, model_context=recipe("agentchat.md", "LastTurns")["LastTurns"]()), None


def agent_framework(*arguments):
    pytest.importorskip("agent_framework")
    trim = recipe("agent-framework.md", "def trim")["trim"]
    return real_clients.agent_framework(*arguments, compaction_strategy=trim), None


@pytest.fixture
async def provider():
    server = StrictProvider()
    yield server
    await server.close()


@pytest.mark.parametrize("turns", [MAX_TURNS + 2, pytest.param(3 * MAX_TURNS + 3, marks=pytest.mark.soak)])
@pytest.mark.parametrize("framework", [pydantic_ai, langgraph, openai_agents, agentchat, agent_framework])
async def test_prompt_stays_bounded_and_mostly_continues_the_one_before(provider, there, framework, turns):
    shop = Shop(Conversation(there, "shop", "ann"), provider)
    agent, options = framework("completions", provider.url, *shop.tools())
    await host(there, agent, name="shop", options=options)
    expected = []
    for number in range(turns):
        if number >= MAX_TURNS and number % BATCH_TURNS == 0:  # it trims, waits for an approval, and is retried
            turn = await within(shop.fail(answers={await within(shop.request()): True}))
            await (await turn.job()).retry()
            assert (await within(turn.result())).text == ANSWER
            expected += ["Receipt 4711", "Refund 815"]
        else:
            if number % BATCH_TURNS in (BATCH_TURNS - 1, 0):  # on both sides of a cut
                provider.replies.append(["pay"])
                expected.append("Receipt 4711")
            await within(shop.chat.send(f"Question {number}"))

    assert (provider.refusals, shop.results) == ([], expected)
    # Agent Framework adds the agent's name to a turn's messages when that ends.
    prompts = [[message | {"name": None} for message in json.loads(body)["messages"]] for body in provider.prompts]
    asked = [sum(message["role"] == "user" for message in prompt) for prompt in prompts]
    assert (max(asked), min(asked[asked.index(MAX_TURNS) :])) == (MAX_TURNS, MAX_TURNS - BATCH_TURNS + 1)
    cuts = sum(new[: len(old)] != old for old, new in pairwise(prompts))
    assert cuts == len(range(MAX_TURNS, turns, BATCH_TURNS))
