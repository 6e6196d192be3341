"""Steps whose results have nested or lossy values, and one that has caught its cancellation."""

import asyncio
import contextlib
from collections import Counter, defaultdict

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import step, wait_for_signal

RELEASES = ("0.8.0",)

runs = []


def count_votes():
    runs.append("votes")
    return [Counter(tea=5)]


async def write():
    runs.append("write")
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    return "half a draft"


class Editor(RoutedAgent):
    @rpc
    async def on_workflow(self, message: str, ctx: MessageContext) -> str:
        return await getattr(self, message)()

    async def poll(self):
        votes = await step("votes", count_votes)
        lossy = await step("lossy", lambda: defaultdict(lambda: 1))
        await wait_for_signal("go")
        return repr((votes, dict(lossy)))

    async def interrupt(self):
        draft = asyncio.ensure_future(step("write", write))
        await step("review", eventually, lambda: "write" in runs)
        draft.cancel()
        await asyncio.wait([draft])
        await wait_for_signal("go")
        return "cancelled" if draft.cancelled() else draft.result()


async def start(scene):
    runs.clear()
    runtime = scene.runtime()
    await Editor.register(runtime, "editor", lambda: Editor("Edits"))
    await runtime.start()
    return runtime


async def begin(scene):
    runtime = await start(scene)
    for name in ("poll", "interrupt"):
        await reach(await runtime.submit(name, AgentId("editor", name), job_id=name), "waiting")
    # Only with ``Task.cancelling`` can a journal note that the step has outlasted its cancellation.
    is_noted = not scene.is_from_before("0.9.0")
    (scene.folder / "draft").write_text("half a draft" if is_noted else "cancelled")


async def finish(scene):
    runtime = await start(scene)
    expected = {"poll": "([{'tea': 5}], {})", "interrupt": (scene.folder / "draft").read_text()}
    if not scene.is_from_before("0.9.0"):
        expected["poll"] = "([Counter({'tea': 5})], {})"
    for name, result in expected.items():
        job = runtime.job(AgentId("editor", name), name)
        await job.signal("go")
        assert await job.result() == result
    assert not runs
