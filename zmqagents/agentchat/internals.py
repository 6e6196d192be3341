"""The private names and the wrapped methods of AgentChat that zmqagents needs. A release that lacks one fails here.

The surfers and the workbench of autogen-ext need extras to import, so their ``_browser``, ``_chat_history`` and
``_actor`` aren't checked. ``compat.py`` also gives ``CodeExecutor`` and ``Workbench`` a ``__new__``.
"""

from __future__ import annotations

import sys
from typing import Any

from autogen_agentchat.agents import AssistantAgent, CodeExecutorAgent, UserProxyAgent
from autogen_agentchat.base import AndTerminationCondition, OrTerminationCondition
from autogen_agentchat.conditions import ExternalTermination, TimeoutTermination
from autogen_agentchat.messages import MessageFactory
from autogen_agentchat.teams import BaseGroupChat
from autogen_agentchat.teams._group_chat._base_group_chat_manager import BaseGroupChatManager
from autogen_agentchat.teams._group_chat._chat_agent_container import ChatAgentContainer
from autogen_agentchat.teams._group_chat._events import SerializableException
from autogen_agentchat.teams._group_chat._graph._digraph_group_chat import GraphFlowManager
from autogen_agentchat.teams._group_chat._selector_group_chat import SelectorGroupChatManager
from autogen_agentchat.teams._group_chat._sequential_routed_agent import FIFOLock, SequentialRoutedAgent
from autogen_agentchat.tools._task_runner_tool import TaskRunnerTool
from autogen_core import Image, SingleThreadedAgentRuntime, model_context, models, tools

from zmqagents.conversations.private_names import require_names

__all__ = [
    "BaseGroupChatManager",
    "ChatAgentContainer",
    "FIFOLock",
    "GraphFlowManager",
    "SelectorGroupChatManager",
    "SequentialRoutedAgent",
    "SerializableException",
    "TaskRunnerTool",
    "mcp_actor_class",
]

require_names(
    "autogen-agentchat",
    {
        AndTerminationCondition: "_conditions _stop_messages",
        AssistantAgent: "_execute_tool_call _model_client on_messages_stream",
        BaseGroupChat: "_embedded_runtime _group_chat_manager_name _group_chat_manager_topic_type _init _initialized"
        " _is_running _participant_names _participant_topic_types _participants _runtime _team_id"
        " _termination_condition load_state",
        BaseGroupChatManager: "_active_speakers _message_thread _output_message_queue"
        " _signal_termination_with_error reset",
        ChatAgentContainer: "_agent",
        CodeExecutorAgent: "execute_code_block",
        ExternalTermination: "_setted _terminated",
        GraphFlowManager: "_activation _enqueued_any _graph _origin_remaining _ready _remaining"
        " _reset_execution_state _save_triggered_activation_group _triggered_activation_groups load_state",
        Image: "from_base64",
        MessageFactory: "_message_types create",
        OrTerminationCondition: "_conditions",
        SelectorGroupChatManager: "_model_context load_state",
        SequentialRoutedAgent: "_fifo_lock on_message_impl",
        SingleThreadedAgentRuntime: "_background_exception _message_queue _run_context",
        TaskRunnerTool: "run_stream",
        TimeoutTermination: "_terminated",
        UserProxyAgent: "_get_input",
        model_context.ChatCompletionContext: "_initial_messages",
        models.ChatCompletionClient: "create create_stream",
        tools.FunctionTool: "_func run",
        tools.StaticWorkbench: "_override_name_to_original _tools",
    },
)
require_names("autogen-agentchat", {AssistantAgent._execute_tool_call: "agent_name stream tool_call workbench"})  # noqa: SLF001


def mcp_actor_class() -> Any:
    """Return the class that owns the session of an ``McpWorkbench``; None unless the application has imported it."""
    if (module := sys.modules.get("autogen_ext.tools.mcp._actor")) is None:
        return None
    require_names("autogen-ext", {module.McpSessionActor: "_sync_shutdown call"})
    return module.McpSessionActor
