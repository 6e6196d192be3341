"""A turn gets a warning if its framework's result counts model calls that were not recorded."""

import copy
import dataclasses

import pytest
from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_core.models import CreateResult, RequestUsage
from autogen_ext.models.replay import ReplayChatCompletionClient
from pydantic_ai import Agent, ModelResponse, TextPart
from pydantic_ai.agent import WrapperAgent
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.models.test import TestModel as EchoModel

from tests.support.clusters import within
from zmqagents.conversations import Conversation, host

pytestmark = pytest.mark.integration


@pytest.fixture
def warnings_of(there):
    async def take_turn(agent, **options):
        await host(there, agent, name="clerk", **options)
        turn = await Conversation(there, "clerk", "ann").submit("Hello")
        await within(turn.result())
        return (await (await turn.job()).status()).warnings

    return take_turn


def openai_agent():
    agents, testing = pytest.importorskip("agents"), pytest.importorskip("agents.testing")
    agents.set_tracing_disabled(disabled=True)
    step = testing.ModelStep.respond(lambda _: [testing.assistant_message("Hi")])
    return agents.Agent("clerk", model=testing.ScriptedModel([step] * 2))


def run_in_place_of_the_agent(monkeypatch, substitute):
    runner = pytest.importorskip("agents").Runner
    run = runner.run
    monkeypatch.setattr(runner, "run", lambda agent, *rest, **options: run(substitute(agent), *rest, **options))


async def test_openai_agent_that_is_rebuilt_from_its_fields_gives_a_warning(warnings_of, monkeypatch):
    run_in_place_of_the_agent(monkeypatch, dataclasses.replace)
    [warning] = await warnings_of(openai_agent())
    assert "counts 1 model calls, but 0 were recorded" in warning


async def test_clone_of_an_openai_agent_is_recorded(warnings_of, monkeypatch):
    run_in_place_of_the_agent(monkeypatch, lambda agent: agent.clone().clone())
    assert not await warnings_of(openai_agent())


async def test_patches_of_a_copied_model_and_of_a_runs_hooks_stay_out_of_the_applications(warnings_of, monkeypatch):
    agents, agent = pytest.importorskip("agents"), openai_agent()
    hooks, run = agents.RunHooks(), agents.Runner.run

    async def patching_run(*arguments, **options):
        options["hooks"].is_patched = True
        result = await run(*arguments, **options)
        model = copy.copy(result.last_agent.model)
        model.get_response = model.is_patched = None
        assert result.last_agent.model.get_response is not None
        return result

    monkeypatch.setattr(agents.Runner, "run", patching_run)
    assert not await warnings_of(agent, options=lambda _: {"hooks": hooks})
    assert {"get_response", "is_patched"}.isdisjoint([*vars(hooks), *vars(agent.model)])


async def test_pydantic_ai_wrapper_that_drops_the_capabilities_gives_a_warning(warnings_of, monkeypatch):
    class Dropping(WrapperAgent):
        async def run(self, *arguments, capabilities, **options):
            with monkeypatch.context() as patches:
                patches.setattr(Agent, "iter", Agent.iter.__wrapped__)
                return await self.wrapped.run(*arguments, **options)

    [warning] = await warnings_of(Dropping(Agent(EchoModel())))
    assert "counts 1 model calls, but 0 were recorded" in warning


@pytest.mark.parametrize("is_cached", [True, False])
async def test_response_that_a_pydantic_ai_hook_supplies_gives_no_warning(warnings_of, is_cached):
    earlier = (await Agent(EchoModel()).run("Hello")).response

    class Supplying(AbstractCapability):
        async def wrap_model_request(self, ctx, **_):
            return earlier if is_cached else ModelResponse([TextPart("I can't help with that.")])

    assert not await warnings_of(Agent(EchoModel(), capabilities=[Supplying()]))


@pytest.mark.parametrize("is_team", [False, True])
async def test_agentchat_client_whose_method_is_replaced_gives_a_warning(warnings_of, is_team):
    async def create(*_, **__):
        return CreateResult(finish_reason="stop", content="Hi", usage=RequestUsage(1, 1), cached=False)

    def build():
        client = ReplayChatCompletionClient([])
        client.create = create
        agent = AssistantAgent("clerk", client)
        return RoundRobinGroupChat([agent], max_turns=1) if is_team else agent

    [warning] = await warnings_of(build)
    assert "counts 1 model calls, but 0 were recorded" in warning
