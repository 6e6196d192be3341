"""An agent with every kind of local tool, which only note their calls."""

from types import SimpleNamespace

import agents

from tests.support.openai_provider import Provider

agents.set_tracing_disabled(disabled=True)

KINDS = ["shell", "apply_patch", "custom_tool", "local_shell", "computer"]


def local(kind, text):
    """The call that makes a tool note this text."""
    members = {
        "shell": {"action": {"commands": [text]}},
        "apply_patch": {"operation": {"type": "delete_file", "path": text}},
        "custom_tool": {"name": "sql", "input": text},
        "local_shell": {"action": {"type": "exec", "command": [text], "env": {}}},
        "computer": {"action": {"type": "type", "text": text}, "pending_safety_checks": []},
    }
    return {"type": f"{kind}_call", "call_id": f"call_{text}", "status": "completed", **members[kind]}


class Coder:
    def __init__(self):
        self.provider = Provider()
        self.prompts = []
        self.done = []

    async def act(self, text):
        self.done.append(text)
        return f"did {text}"

    def agent(self, *replies, needs_approval=False, **fields):
        remaining = list(replies)

        async def respond(request):
            self.prompts.append(request["input"])
            return f"r{len(self.prompts)}", remaining.pop(0) if remaining else "Fine"

        async def execute(request):
            return agents.ShellResult([agents.ShellCommandOutput(await self.act(*request.data.action.commands))])

        async def edit(operation):
            return agents.ApplyPatchResult("completed", await self.act(operation.path))

        methods = dict.fromkeys(agents.Computer.__abstractmethods__, lambda _: "cGl4ZWxz")
        methods |= {"type": lambda _, text: self.act(text), "environment": "browser", "dimensions": (1, 1)}
        tools = [
            agents.ShellTool(execute, needs_approval=needs_approval),
            agents.ApplyPatchTool(SimpleNamespace(delete_file=edit), needs_approval=needs_approval),
            agents.CustomTool("sql", "Queries", lambda _, text: self.act(text), needs_approval=needs_approval),
            agents.LocalShellTool(lambda request: self.act(*request.data.action.command)),
            agents.ComputerTool(type("Computer", (agents.Computer,), methods)()),
        ]
        model = agents.OpenAIResponsesModel("scripted", self.provider.client(respond))
        return agents.Agent("coder", model=model, **{"tools": tools, **fields})
