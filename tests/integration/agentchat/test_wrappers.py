"""Outside a turn, our wrappers of AutoGen's functions work with any signature that a release gives those."""

import subprocess
import sys

import pytest

from tests.support.timeouts import DEADLINE_S

pytestmark = pytest.mark.integration

# In a process of its own, because the originals must be replaced before they are wrapped.
PROGRAM = """
import asyncio, inspect
import autogen_core as core
from zmqagents.agentchat import compat, functions, gaps, images, internals as chat, models, steps
from zmqagents.conversations.functions import core_tools
from zmqagents.runtime import autogen_compat
from zmqagents.runtime.context import is_running_job

class Client(core.models.ChatCompletionClient):
    async def create(self): ...
    async def create_stream(self): yield

WRAPPED = [
    (Client, "create"), (Client, "create_stream"), (chat.BaseGroupChat, "run_stream"),
    (core.tools.BaseTool, "run_json"), (core.tools.BaseStreamTool, "run_json_stream"),
    (core.tools.StaticWorkbench, "call_tool"), (chat.TimeoutTermination, "__call__"),
    (chat.AssistantAgent, "_execute_tool_call"), (chat.AssistantAgent, "on_messages_stream"),
    (chat.BaseGroupChat, "_init"), (chat.BaseGroupChat, "load_state"), (chat.CodeExecutorAgent, "execute_code_block"),
    (chat.GraphFlowManager, "load_state"), (chat.MessageFactory, "create"),
    (chat.SelectorGroupChatManager, "load_state"), (chat.SequentialRoutedAgent, "on_message_impl"),
    (chat.TaskRunnerTool, "run_stream"), (chat.UserProxyAgent, "_get_input"), (core.tools.FunctionTool, "run"),
    (core.Image, "from_base64"), (core.RoutedAgent, "on_unhandled_message"),
    (core, "try_get_known_serializers_for_type"),
]
calls = []

def function(*arguments, **options):
    calls.append((arguments, options))
    return True

async def coroutine(*arguments, **options):
    function(*arguments, **options)

async def generator(*arguments, **options):
    yield function(*arguments, **options)

async def main():
    for owner, name in WRAPPED:
        original = getattr(owner, name)
        spy = coroutine if inspect.iscoroutinefunction(original) else function
        setattr(owner, name, generator if inspect.isasyncgenfunction(original) else spy)
    for module in (compat, gaps, models, steps):
        module.install_patches()
    functions.record_function(None)
    core_tools.record_function(None)
    for method in (Client.create, core.tools.BaseTool.run_json, core.tools.StaticWorkbench.call_tool):
        assert inspect.iscoroutinefunction(method), method
    for method in (chat.BaseGroupChat.run_stream, core.tools.BaseStreamTool.run_json_stream):
        assert inspect.isasyncgenfunction(method), method
    images.undecoded()
    autogen_compat.report_teams()
    autogen_compat.extend_serializer_lookup(list)
    autogen_compat.warn_of_unhandled_calls(core.SingleThreadedAgentRuntime(), is_running_job)
    for owner, name in WRAPPED:
        assert getattr(owner, name) not in (function, coroutine, generator), name
        for arguments, options in [(("self",), {"renamed": 1}), (("self", 1, 2, 3), {"added": 4})]:
            result = getattr(owner, name)(*arguments, **options)
            if result is not True:
                await (anext(result) if inspect.isasyncgen(result) else result)
            assert calls.pop() == (arguments, options), name

asyncio.run(main())
"""


def test_wrappers_pass_on_any_arguments():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert done.returncode == 0, done.stderr
