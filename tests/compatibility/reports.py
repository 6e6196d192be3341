"""A persisted agent whose job has a wait and a committing step, and rejects its first summary."""

from pathlib import Path

from autogen_core import MessageContext, RoutedAgent, rpc

from zmqagents import step, wait_for_signal


def logged(log, action):
    """Append the action to the file, and return how often it is there."""
    with Path(log).open("a") as file:
        print(action, file=file)
    return Path(log).read_text().split().count(action)


class Reporter(RoutedAgent):
    def __init__(self):
        super().__init__("Writes reports")
        self.reports = []

    @rpc
    async def on_log(self, message: str, ctx: MessageContext) -> str:
        await step.options(commit=True)("count", self.reports.append, ctx.message_id)
        await step("charge", logged, message, "charge")
        subject = await wait_for_signal("subject")
        edition = await step("summarize", logged, message, "summarize")
        await step("format", logged, message, "format")
        if edition == 1:
            raise ValueError("nonsense")
        return f"{subject} {edition}"

    async def save_state(self):
        return {"reports": self.reports}

    async def load_state(self, state):
        self.reports = state["reports"]
