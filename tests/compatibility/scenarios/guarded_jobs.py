"""Waiting jobs that an intervention handler has seen: one has its submitter's mark, and one its host's clearance."""

from autogen_core import AgentId, DefaultInterventionHandler, MessageContext, RoutedAgent, rpc

from tests.compatibility.claims import until_waiting
from zmqagents import wait_for_signal

RELEASES = ("0.13.0",)
JOBS = ["cleared", "marked"]


class Guard(DefaultInterventionHandler):
    def __init__(self):
        self.seen = []

    async def on_send(self, message, **_):
        self.seen.append(message)
        return message


class Tool(RoutedAgent):
    @rpc
    async def on_command(self, message: str, ctx: MessageContext) -> str:
        await wait_for_signal("go")
        return message


async def start(scene, guard):
    runtime = scene.runtime(intervention_handlers=[guard])
    await Tool.register(runtime, "tool", lambda: Tool("Runs commands"))
    await runtime.start()
    return runtime


async def begin(scene):
    unguarded = scene.runtime()
    await unguarded.start()
    cleared = await unguarded.submit("cleared", AgentId("tool", "cleared"), job_id="cleared")
    await unguarded.stop()
    host = await start(scene, guard := Guard())
    await until_waiting(host.job(cleared.agent, cleared.id), "go")
    await until_waiting(await host.submit("marked", AgentId("tool", "marked"), job_id="marked"), "go")
    assert guard.seen == (["marked"] if scene.is_from_before("0.14.0") else JOBS)


async def finish(scene):
    host = await start(scene, guard := Guard())
    for name in JOBS:
        job = host.job(AgentId("tool", name), name)
        await job.signal("go")
        assert await job.result() == name
    assert guard.seen == (JOBS if scene.is_from_before("0.14.0") else [])  # a record without a mark is unseen
