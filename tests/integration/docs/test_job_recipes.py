"""The manual's recipes for endless and scheduled jobs, and a model's response as a step's result."""

import asyncio
import re
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

import pytest
from autogen_core import AgentId

from tests.support.sampling import kill_points
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, script
from zmqagents import durable_sleep, step
from zmqagents.testing import AgentCluster, crash_test, effect

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::zmqagents.testing.CrashTestWarning"),
]

ROOT = Path(__file__).parents[3]
FRAGMENTS = [
    fragment
    for page in ("docs/schedules.md", "examples/recipes/endless-job.md")
    for fragment in re.findall(r"```py\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
]
ANN = AgentId("app", "ann")


@dataclass
class Tick:
    pass


@dataclass
class Payroll:
    pass


def recipe(agent, **names):
    """Run the fragment that defines the class ``agent``, and return its names with a ``setup``."""
    [code] = [one for one in FRAGMENTS if agent in one]
    space = {"__name__": __name__, **names}
    exec(code, space)

    async def setup(runtime):
        await space[agent].register(runtime, "app", lambda: space[agent](agent))

    space.update(names, setup=setup)
    return space


async def send_readings(meter, runtime, cluster, senders, count):
    async def sender(first):
        run = 0
        for reading in range(first, count, senders):
            run = await meter["send"](runtime, ANN, run, reading)
            await asyncio.sleep(reading % 7 * 0.004)  # so that some arrive just as a job ends

    await runtime.submit(0, ANN, job_id="run-0")
    await asyncio.gather(*map(sender, range(senders)))
    await cluster.advance(0)


async def test_endless_job_handles_each_signal_of_concurrent_senders_once():
    booked = []
    meter = recipe("Meter", book=booked.append, READINGS_PER_JOB=2)
    async with AgentCluster() as cluster:
        runtime = cluster.runtime(state=cluster.store)
        await meter["setup"](runtime)
        await runtime.start()
        await send_readings(meter, runtime, cluster, senders=3, count=300)
    assert sorted(booked) == list(range(300))


async def test_endless_job_loses_no_signal_in_a_crash():
    meter = recipe("Meter", book=lambda one: effect("book", one, key=str(one)), READINGS_PER_JOB=2)

    async def scenario(runtime, cluster):
        await send_readings(meter, runtime, cluster, senders=2, count=5)

    def check(outcome):
        assert sorted(outcome.effects["book"]) == [(one,) for one in range(5)]
        assert not outcome.failures

    await crash_test(meter["setup"], scenario, check=check, max_runs=kill_points(10))


async def test_endless_poll_outlasts_a_failure_in_each_job():
    polls = []

    def check_prices():
        polls.append(len(polls))
        if len(polls) % 3 == 2:
            raise ConnectionError

    watcher = recipe("Watcher", check_prices=check_prices, POLLS_PER_JOB=2)
    async with AgentCluster() as cluster:
        runtime = cluster.runtime(state=cluster.store)
        await watcher["setup"](runtime)
        await runtime.start()
        await runtime.submit(0, ANN, job_id="run-0", retry=watcher["RETRY"])
        await cluster.advance(600)
        states = [(await runtime.job(ANN, f"run-{run}").status()).state for run in range(4)]
    assert states == ["succeeded"] * 4


async def test_scheduled_jobs_do_not_overlap():
    async def slow_step(name, *arguments):
        await step(name, *arguments)
        await durable_sleep(name, 2_700)

    fakes = {"pay_salaries": lambda key: effect("pay", key=key), "send_payslips": str, "step": slow_step}
    accountant = recipe("Accountant", Tick=Tick, Payroll=Payroll, **fakes)

    async def scenario(runtime, cluster):
        await runtime.remind(ANN, Tick(), name="payroll", in_s=3_600, every_s=3_600)
        await cluster.advance(3.2 * 3_600)
        return [(await job.status()).state async for job in runtime.jobs(ANN)]

    def check(outcome):
        assert outcome.result == ["waiting", "succeeded"]  # the second of three occurrences was skipped

    await crash_test(accountant["setup"], scenario, check=check, max_runs=kill_points(5))


async def test_parsed_responses_survive_crashes():
    sdk = import_module("tests.unit.runtime.durable.steps.model_responses")

    async def guide(agent):
        completion, message = await step("openai", sdk.parsed_chat), await step("anthropic", sdk.parsed_message)
        await step("mail", effect, "mail", completion.choices[0].message.parsed, message.parsed_output, key="mail")

    async def setup(runtime):
        await Actor.register(runtime, "actor", Actor)

    async def scenario(runtime, cluster):
        return await (await runtime.submit(script(guide), ACTOR, job_id="1")).result()

    await crash_test(setup, scenario, max_runs=kill_points())
