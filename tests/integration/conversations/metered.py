"""Agents of each framework whose hooks write to the log of conformance/script.py, unless the turn is replaying.

Their tool ``refund`` needs the framework's own approval, where it has one, and ``confirm`` calls ``ask``.
"""

from collections import Counter
from importlib import import_module

from tests.integration.conversations.conformance import script
from tests.integration.conversations.shops import scripted
from zmqagents import is_replaying
from zmqagents.conversations import ask

HOOKS = ("before model", "after model", "before tool", "after tool")


def meter(hook):
    if not is_replaying():
        script.Log().add(hook)


def counts(log):
    """How often each of ``HOOKS`` was metered."""
    lines = Counter(log.lines())
    return tuple(lines[hook] for hook in HOOKS)


async def confirm(order: int) -> str:
    """Asks."""
    await ask(f"Confirm {order}?", kind="approval")
    script.Log().add(f"confirm {order}")
    return f"<confirmed {order}>"


def openai_agents():
    module = scripted("openai_agents")

    class Hooks(import_module("agents").AgentHooks):
        async def on_llm_start(self, *_):
            meter("before model")

        async def on_llm_end(self, *_):
            meter("after model")

        async def on_tool_start(self, *_):
            meter("before tool")

        async def on_tool_end(self, *_):
            meter("after tool")

    agent = module.plain()
    return agent.clone(tools=[*agent.tools, module.function_tool(confirm)], hooks=Hooks())


def pydantic_ai():
    module = scripted("pydantic_ai")

    class Hooks(import_module("pydantic_ai.capabilities").AbstractCapability):
        async def before_model_request(self, ctx, request_context):
            meter("before model")
            return request_context

        async def after_model_request(self, ctx, *, response, **_):
            meter("after model")
            return response

        async def before_tool_execute(self, ctx, *, args, **_):
            meter("before tool")
            return args

        async def after_tool_execute(self, ctx, *, result, **_):
            meter("after tool")
            return result

    tools = [script.work, confirm, module.Tool(script.refund, requires_approval=True)]
    return module.Agent(module.FunctionModel(stream_function=module.stream), tools=tools, capabilities=[Hooks()])


def langgraph():
    module = scripted("langgraph")

    class Hooks(import_module("langchain_core.callbacks").BaseCallbackHandler):
        def on_chat_model_start(self, *_, **__):
            meter("before model")

        def on_llm_end(self, *_, **__):
            meter("after model")

        def on_tool_start(self, *_, **__):
            meter("before tool")

        def on_tool_end(self, *_, **__):
            meter("after tool")

    approvals = module.HumanInTheLoopMiddleware({"refund": True})
    graph = module.create_agent(module.Model(), [script.work, confirm, script.refund], middleware=[approvals])
    return graph.with_config(callbacks=[Hooks()])


def agent_framework():
    module, framework = scripted("agent_framework"), import_module("agent_framework")

    @framework.chat_middleware
    async def around_model(context, call_next):
        def after(response):
            meter("after model")
            return response

        meter("before model")
        await call_next()
        if context.stream:
            context.stream_result_hooks.append(after)
        else:
            after(context.result)

    @framework.function_middleware
    async def around_tool(context, call_next):
        meter("before tool")
        await call_next()
        meter("after tool")

    tools = [module.tool(script.work), module.tool(confirm), module.tool(script.refund, approval_mode="always_require")]
    return module.Agent(module.Client(), tools=tools, middleware=[around_model, around_tool])


def agentchat():
    """It has no hooks, so programs override methods."""
    module = scripted("agentchat")

    class Context(import_module("autogen_core.model_context").UnboundedChatCompletionContext):
        async def get_messages(self):
            meter("before model")
            return await super().get_messages()

        async def add_message(self, message):
            if message.type == "AssistantMessage":
                meter("after model")
            await super().add_message(message)

    class Workbench(module.StaticWorkbench):
        async def call_tool(self, *arguments, **options):
            meter("before tool")
            result = await super().call_tool(*arguments, **options)
            meter("after tool")
            return result

    tools = [module.FunctionTool(tool, tool.__doc__) for tool in (script.work, confirm, module.refund)]
    return module.assistant(workbench=Workbench(tools), model_context=Context())


FRAMEWORKS = [agent_framework, agentchat, langgraph, openai_agents, pydantic_ai]
