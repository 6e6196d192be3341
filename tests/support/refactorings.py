"""Refactorings that any release of a framework might bring. None changes what an unhosted agent does.

They match the versions in tools/constraints.txt. If one no longer applies after an upgrade, adapt its pattern.
"""

import re
import shutil
from importlib.util import find_spec


def replace(files, pattern, replacement):
    def edit(package):
        is_applied = False
        for path in package.glob(files):
            text, count = re.subn(pattern, replacement, path.read_text(encoding="utf-8"), flags=re.DOTALL)
            if count:
                path.write_text(text, encoding="utf-8")
                is_applied = True
        assert is_applied, f"{pattern} is no longer in {package.name}/{files}"

    return edit


def rename(old, new):
    return replace("**/*.py", rf"\b{old}\b", new)


REFACTORINGS = {
    "pydantic_ai": {
        "rename resolve_deferred_tool_calls": [rename("resolve_deferred_tool_calls", "resolve_deferred")],
        "bridged_calls becomes positional": [
            replace("tool_manager.py", r"(requests: DeferredToolRequests,\n)\s+\*,\n(\s+bridged_calls)", r"\1\2"),
            replace(
                "_tool_execution.py",
                r"(resolve_deferred_tool_calls\(\n\s+deferred_tool_requests,\n\s+)bridged_calls=",
                r"\1",
            ),
        ],
        "resolve_deferred_tool_calls becomes an alias": [
            rename("resolve_deferred_tool_calls", "resolve_deferred"),
            replace(
                "tool_manager.py", r"\Z", "\nToolManager.resolve_deferred_tool_calls = ToolManager.resolve_deferred\n"
            ),
        ],
        "move _enqueue": [
            rename("_enqueue", "_pending_queue"),
            lambda package: (package / "_enqueue.py").rename(package / "_pending_queue.py"),
        ],
        "run bypasses iter": [
            replace("agent/abstract.py", r"async with self\.iter\(", "async with self._iter("),
            replace("agent/__init__.py", r"\Z", "\nAgent._iter = Agent.iter\n"),
        ],
    },
    "langgraph": {
        "rename _arun_one": [rename("_arun_one", "_arun_call")],
        "_arun_one gets a keyword": [
            replace("prebuilt/tool_node.py", r"(async def _arun_one\(.*?tool_runtime: ToolRuntime,\n)", r"\1index=0,"),
            replace("prebuilt/tool_node.py", r"(self\._arun_one\(call, input_type, tool_runtime)", r"\1, index=0"),
        ],
        "ToolNode copies each call": [replace("prebuilt/tool_node.py", r"(self\._arun_one\()call,", r"\1dict(call),")],
        "interrupt calls a helper": [
            replace(
                "types.py", r'get_config\(\)(\["configurable"\]\n    adapter)', r"(lambda get: get())(get_config)\1"
            )
        ],
        "rename langgraph_checkpoint_ns": [rename("langgraph_checkpoint_ns", "langgraph_task_ns")],
        "rename scratchpad.resume": [
            replace("**/*.py", r"scratchpad\.resume\b", "scratchpad.answers"),
            replace("_internal/_scratchpad.py", r"\n    resume:", "\n    answers:"),
            replace("pregel/_algo.py", r" resume=task_resume_write", " answers=task_resume_write"),
        ],
    },
    "agent_framework": {
        "rename _auto_invoke_function": [rename("_auto_invoke_function", "_invoke_function")],
        "_auto_invoke_function becomes an alias": [
            rename("_auto_invoke_function", "_invoke_function"),
            replace("_tools.py", r"\Z", "\n_auto_invoke_function = _invoke_function\n"),
        ],
        "custom_args becomes positional": [
            replace(
                "_tools.py",
                r"function_call_content=function_call,\s+custom_args=custom_args,(\s+classified_without_approval=)",
                r"function_call, custom_args,\1",
            )
        ],
        "_find_handler gets a keyword": [
            replace("_workflows/_executor.py", r"(def _find_handler\(self, message: Any)", r"\1, strict=True"),
            replace("_workflows/_executor.py", r"(self\._find_handler\(message)\)", r"\1, strict=True)"),
        ],
        "rename _runner_context": [
            replace("_workflows/_workflow_context.py", r"self\._runner_context\b", "self._runner_ctx")
        ],
    },
}


def refactor(framework, name, folder):
    """Write a refactored copy of an installed framework into a folder."""
    [installed] = find_spec(framework).submodule_search_locations
    shutil.copytree(installed, folder / framework)
    for edit in REFACTORINGS[framework][name]:
        edit(folder / framework)
