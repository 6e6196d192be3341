"""Research applications in the styles of public ones pay for each model call and tool call once, despite a fault."""

import asyncio
from collections import Counter
from typing import NamedTuple

import pytest
from autogen_core import AgentId

from tests.integration.conversations.functions.research.models import Models, Prompt
from tests.integration.conversations.functions.research.services import serving
from tests.support.clusters import eventually, within
from tests.support.effort import soak
from tests.support.openai_provider import Provider
from zmqagents import Retry, step

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ANN = AgentId("researcher", "ann")
PACKAGES = {"bot": "agents", "deep": "pydantic_ai", "desk": "autogen_ext"}
CALL_COUNTS = {"bot": (13, 7), "deep": (20, 10), "desk": (6, 8)}  # of models and of tools


class Outcome(NamedTuple):
    result: dict
    prompts: Counter
    tool_calls: Counter
    warnings: list


class Run:
    """One job. The provider answers the first ``fault_at`` that it gets with ``await fault()``."""

    def __init__(self, provider, folder, app, fault_at=None, fault=None):
        folder.mkdir()
        self.state, self.log = f"sqlite:{folder}/state.db", folder / "tools.log"
        self.models = Models(self._disturb)
        self.options = {"app": app, "url": str(provider.client(self.models.respond).base_url), "log": str(self.log)}
        self.disturbed = None
        self._fault_at, self._fault = fault_at, fault

    async def _disturb(self, prompt):
        if self.disturbed is None and prompt.sorted() == self._fault_at:
            self.disturbed = prompt
            return await self._fault()
        return None

    async def submit(self, runtime):
        return await runtime.submit("tea", ANN, job_id="tea", retry=Retry(attempts=2, backoff_s=0.01))

    async def finish(self, cluster):
        """Run the job, or the rest of it, in this process."""
        runtime = cluster.make(state=self.state)
        async with serving(runtime, **self.options):
            job = await self.submit(runtime)
            result, status = await within(job.result()), await job.status()
        prompts = Counter(map(Prompt.sorted, self.models.answered))
        return Outcome(result, prompts, Counter(self.log.read_text().splitlines()), list(status.warnings))


@pytest.fixture
async def provider():
    provider = Provider()
    yield provider
    await provider.close()


@pytest.fixture
async def undisturbed(app, provider, cluster, tmp_path):
    pytest.importorskip(PACKAGES[app])
    outcome = await Run(provider, tmp_path / "undisturbed", app).finish(cluster)
    assert (outcome.prompts.total(), outcome.tool_calls.total()) == CALL_COUNTS[app]
    assert outcome.warnings == []
    return outcome


@pytest.fixture
def disturbed_by(app, undisturbed, provider, tmp_path):
    """Returns a run with a fault at the last model call. No other call runs then, so none is cut off."""
    return lambda fault: Run(provider, tmp_path / "disturbed", app, list(undisturbed.prompts)[-1], fault)


async def rate_limit():
    return 429


@pytest.mark.parametrize("app", PACKAGES)
async def test_application_repeats_no_call_after_a_late_rate_limit(undisturbed, disturbed_by, cluster):
    run = disturbed_by(rate_limit)
    assert await run.finish(cluster) == undisturbed
    assert run.models.answered[-1] == run.disturbed  # also the order in which the searches had finished


@pytest.mark.parametrize("app", ["desk", *soak("bot", "deep")])
async def test_application_repeats_no_call_after_a_kill(undisturbed, disturbed_by, cluster, launch):
    run = disturbed_by(asyncio.Event().wait)
    settings = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "state": run.state}
    worker = await launch("research_worker", settings=settings, **run.options)
    await worker.report("started")
    async with cluster.make(state=run.state) as client:
        await run.submit(client)
    await eventually(lambda: run.disturbed)
    await worker.end()

    assert await run.finish(cluster) == undisturbed
    assert run.models.answered[-1] == run.disturbed


@pytest.mark.parametrize("app", ["bot"])
async def test_application_in_one_step_repeats_its_calls(undisturbed, disturbed_by, cluster, monkeypatch):
    monkeypatch.setattr("tests.integration.conversations.functions.research.bot.recorded", step)
    outcome = await disturbed_by(rate_limit).finish(cluster)
    assert outcome.result == undisturbed.result
    assert outcome.prompts.total() == 2 * undisturbed.prompts.total() - 1
    assert outcome.tool_calls == undisturbed.tool_calls + undisturbed.tool_calls
