"""A failed job that is redone from a step. Release 0.6.0 doesn't record which steps commit."""

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.chats import with_logs
from tests.integration.conversations.conformance.script import Log
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import step, wait_for_signal

RELEASES = ("0.6.0",)

REPORTER = AgentId("reporter", "ann")


def logged(action):
    """Log the action, and return how often it has happened."""
    log = Log(Log.folder / "log")
    log.add(action)
    return log.lines().count(action)


class Reporter(RoutedAgent):
    """Rejects its first summary."""

    def __init__(self):
        super().__init__("Writes reports")
        self.reports = []

    @rpc
    async def on_title(self, message: str, ctx: MessageContext) -> str:
        await step.options(commit=True)("count", self.reports.append, message)
        await step("charge", logged, "charge")
        subject = await wait_for_signal("subject")
        edition = await step("summarize", logged, "summarize")
        await step("format", logged, "format")
        if edition == 1:
            raise ValueError("nonsense")
        return f"{subject} {edition}"

    async def save_state(self):
        return {"reports": self.reports}

    async def load_state(self, state):
        self.reports = state["reports"]


async def start(scene):
    runtime = scene.runtime()
    await Reporter.register(runtime, "reporter", Reporter)
    await runtime.start()
    return runtime


@with_logs
async def begin(scene):
    job = await (await start(scene)).submit("annual", REPORTER, job_id="r")
    await job.signal("subject", "tea")
    await reach(job, "failed")


@with_logs
async def finish(scene):
    from zmqagents import JobError

    runtime = await start(scene)
    job = runtime.job(REPORTER, "r")
    is_unmarked = scene.is_from_before("0.7.0")
    if is_unmarked:
        with pytest.raises(JobError, match=r"needs force=True.* step 'summarize'"):
            await job.retry(from_step="summarize")
    assert await job.retry(from_step="summarize", force=is_unmarked)
    assert (await job.result(), (await job.status()).warnings) == ("tea 2", ())
    assert Log(scene.folder / "log").lines() == ["charge", "summarize", "format", "summarize", "format"]
    assert await runtime.agent_save_state(REPORTER) == {"reports": ["annual"]}
