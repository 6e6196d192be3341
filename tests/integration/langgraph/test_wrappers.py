"""The process-wide wrappers survive a release of LangGraph that changes a signature."""

import inspect
import runpy
from unittest import mock

import langgraph.config
import pytest
from langchain_core.tools import BaseTool
from langgraph.prebuilt import ToolNode
from langgraph.pregel._loop import PregelLoop

from zmqagents.langgraph import hooks, internals

pytestmark = pytest.mark.integration

WRAPPED = [
    (langgraph.config, "get_config"),
    (PregelLoop, "__init__"),
    (PregelLoop, "accept_push"),
    (ToolNode, "_parse_input"),
    (ToolNode, "_run_one"),
    (ToolNode, "_arun_one"),
    (ToolNode, "_execute_tool_sync"),
    (ToolNode, "_execute_tool_async"),
    (BaseTool, "run"),
    (BaseTool, "arun"),
]


@pytest.mark.parametrize("is_in_turn", [False, True])
@pytest.mark.parametrize(("owner", "name"), WRAPPED)
async def test_wrapper_passes_on_any_arguments_and_the_result(monkeypatch, owner, name, is_in_turn):
    for one in [*WRAPPED, (internals.RunnableCallable, "ainvoke")]:
        is_async = inspect.iscoroutinefunction(getattr(*one))
        monkeypatch.setattr(*one, mock.AsyncMock() if is_async else mock.Mock())
    original = getattr(owner, name)
    original.return_value = None if name == "__init__" else object()
    runpy.run_path(hooks.__file__)["is_in_turn"].set(is_in_turn)
    # Outside a turn, a wrapper doesn't even need the arguments that it knows.
    args, kwargs = ([{"id": n} for n in range(6)], {"config": {"configurable": {}}}) if is_in_turn else ((), {})

    result = getattr(owner, name)(*args, **kwargs, added=True)

    assert (await result if inspect.isawaitable(result) else result) is original.return_value
    original.assert_called_once_with(*args, **kwargs, added=True)
