"""Agents of each framework with the given tools, whose models follow the plans of conformance/script.py."""

from importlib import import_module

import pytest

from zmqagents.conversations import TurnResponse


def scripted(framework):
    pytest.importorskip({"agentchat": "autogen_agentchat", "openai_agents": "agents"}.get(framework, framework))
    return import_module(f"tests.integration.conversations.conformance.with_{framework}")


def pydantic_ai(tools):
    module = scripted("pydantic_ai")
    return module.Agent(module.FunctionModel(stream_function=module.stream), tools=tools)


def langgraph(tools):
    module = scripted("langgraph")
    return module.create_agent(module.Model(), tools)


def openai_agents(tools):
    module = scripted("openai_agents")
    return module.Agent("shop", model=module.Scripted(), tools=list(map(module.function_tool, tools)))


def agentchat(tools):
    return scripted("agentchat").assistant(tools=tools)


def agentchat_team(tools):
    return import_module("autogen_agentchat.teams").RoundRobinGroupChat([agentchat(tools)], max_turns=1)


def agent_framework(tools):
    module = scripted("agent_framework")
    return module.Agent(module.Client(), name="clerk", tools=list(map(module.tool, tools)))


def workflow(tools):
    clerk = agent_framework(tools)
    return import_module("agent_framework").WorkflowBuilder(start_executor=clerk).build().as_agent()


FRAMEWORKS = [pydantic_ai, langgraph, agentchat, agent_framework]


async def as_call(chat, text="", **given):
    return next(iter([part async for part in chat.stream(text, **given) if isinstance(part, TurnResponse)]))


async def as_job(chat, text="", **given):
    return await (await chat.submit(text, **given)).result()
