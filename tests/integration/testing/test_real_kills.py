"""A simulated kill has the outcome of a real SIGKILL at the same point, also where that outcome is wrong."""

import asyncio
import json
import signal

import pytest

from tests.integration.testing import zoo
from tests.support.clusters import within
from tests.support.processes import programs
from tests.support.timeouts import DEADLINE_S
from zmqagents.testing import AgentCluster, crash_test, effect

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:only one run", "ignore::zmqagents.testing.ReplayWarning"),
]

STEPS = ["before-step-1", "after-step-1", "before-step-2", "after-step-2"]
POINTS = {  # the first of each is no soak
    zoo.wrong_compensation_outside_steps: ["after-effect-2", "after-effect-1", *STEPS],
    zoo.right_state_in_a_plain_step: [*reversed(STEPS), "after-effect-1"],
    zoo.wrong_attribute_set_in_a_step: ["after-step-1", "before-step-1", "after-step-2"],
    zoo.wrong_effect_outside_steps: [*STEPS[:2], "after-effect-1", "after-effect-2"],
}


async def really_killed(program, fault, ledger, monkeypatch):
    """Return the result, all requests to services, and the agent's state."""
    ledger.touch()
    async with AgentCluster() as cluster, programs() as launch:
        client, successor = cluster.runtime(state=cluster.store), cluster.runtime(state=cluster.store)
        await client.start()
        worker = await launch(
            "self_killer", fault=fault, store=cluster.store, ledger=str(ledger), environment=cluster.environment
        )
        await client.wait_for_agents("app", timeout_s=DEADLINE_S)
        submitting = asyncio.ensure_future(client.submit(program.__name__, zoo.APP, job_id="j0"))
        assert await worker.exit_code() == -signal.SIGKILL
        requests = [json.loads(line) for line in ledger.read_text().splitlines()]
        monkeypatch.setattr(zoo, "effect", lambda name, *details, key, apply: requests.append([name, [*details], key]))
        await zoo.setup(successor)
        await successor.start()
        result = await within((await submitting).result())
        return [result], requests, await client.agent_save_state(zoo.APP)


@pytest.mark.parametrize(
    ("program", "point"),
    [
        pytest.param(program, point, marks=[pytest.mark.soak] if index else [])
        for program, points in POINTS.items()
        for index, point in enumerate(points)
    ],
)
async def test_simulated_kill_equals_sigkill(program, point, tmp_path, monkeypatch):
    requests, runs = [], []

    def record(name, *details, key, apply):
        requests.append([name, [*details], key])
        effect(name, *details, key=key, apply=apply)

    def check(outcome):
        runs.append((outcome.result, requests.copy(), outcome.states["app/ann"]))
        requests.clear()

    monkeypatch.setattr(zoo, "effect", record)
    await crash_test(zoo.setup, zoo.scenario_of(program), check=check, only=f"kill@{point}")

    assert runs[-1] == await really_killed(program, f"kill@{point}", tmp_path / "ledger", monkeypatch)
