"""``zmqagents jobs`` on a job that has stopped because its replay differs."""

import pytest

from tests.support.clusters import within
from tests.support.stopped_jobs import order, stopped_order
from tests.unit.cli import test_job_journals as journals
from tests.unit.cli.test_job_journals import document, reaching, run, ship
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import step
from zmqagents.runtime.api.current_job import begin_turn

cluster, host, url = journals.cluster, journals.host, journals.url


async def shipping(_):
    await step("ship", ship)


async def turn(agent):
    begin_turn()
    return await order(agent)


@pytest.mark.parametrize(("function", "outcome"), [(order, "is blocked"), (turn, "failed")])
async def test_show_and_list_name_the_step_and_the_ways_on(host, function, outcome):
    difference = (await (await stopped_order(host, function, "a b")).status()).difference
    [listed] = (await document("jobs list"))["jobs"]
    assert listed["difference"] == difference
    table = await run("jobs list")
    assert (difference in table, "--changed keep" in table) == (True, True)
    await stopped_order(host, function)
    shown = await run("jobs show actor/1 o")
    assert shown.startswith(f"job 'o' of 'actor/1' {outcome}, because its replay differs:\n  {difference}\n")
    for changed in ("keep", "run"):
        assert f"zmqagents jobs resume actor/1 o --changed {changed}\n" in shown


@pytest.mark.parametrize("function", [order, turn])
@pytest.mark.parametrize(("changed", "result"), [("keep", "10"), ("run", "11")])
async def test_resume_takes_a_decision(host, function, changed, result):
    job = await stopped_order(host, function)
    await run(f"jobs resume actor/1 o --changed {changed}")
    await reach(job, "succeeded")
    assert await job.result() == result


async def test_decision_for_many_jobs_leaves_out_those_without_a_difference(host):
    failed = await reaching("failed", host, shipping, "failed")
    jobs = [await stopped_order(host, job_id=job_id) for job_id in "ab"]
    assert await run("jobs resume --all --changed keep") == "resumed 2 jobs\n"
    assert [await within(job.result()) for job in jobs] == ["10", "10"]
    assert (await failed.status()).attempts == 1


async def test_decision_is_refused_without_a_difference(host):
    await reaching("failed", host, shipping, "failed")
    await reaching("waiting", host, order, "waiting")
    assert "resume it without changed= (--changed)" in await run("jobs resume actor/1 failed --changed run", 1)
    assert "its state is waiting" in await run("jobs resume actor/1 waiting --changed run", 1)
    assert "'keep', 'run'" in await run("jobs resume actor/1 failed --changed skip", 2)
    assert "pass either" in await run("jobs resume --changed keep", 2)
