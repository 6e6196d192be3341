"""``zmqagents jobs`` on warnings, and on what a resume or a retry runs again."""

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from tests.support.clusters import within
from tests.unit.cli import test_job_journals as journals
from tests.unit.cli.test_job_journals import OTHER, cleaned_up, document, reaching, run, ship, timeline
from tests.unit.runtime.durable.steps.scripts import ACTOR, calls, paid, reach, script
from zmqagents import Retry, step, wait_for_job, wait_for_signal
from zmqagents.cli import job_actions
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.store.journal_records import JobHistory
from zmqagents.runtime.inspection.timeline import timeline_of
from zmqagents.runtime.telemetry.metrics import AGENT, metrics_of

cluster, host, url = journals.cluster, journals.host, journals.url


async def signalled(host, function, job_id="o"):
    job = await reaching("waiting", host, function, job_id)
    await job.signal("go")
    await reach(job, "failed")
    return job


async def test_warning_is_shown_marked_and_counted_and_a_resume_accepts_it(host):
    async def beating(_):
        async with asyncio.TaskGroup() as group:
            heartbeat = group.create_task(asyncio.sleep(3_600))
            await wait_for_signal("go")
            heartbeat.cancel()
        await step("ship", ship)

    [text] = (await (await signalled(host, beating)).status()).warnings
    assert f"warning: {text}\n" in await run("jobs show actor/1 o")
    assert (await document("jobs show actor/1 o"))["warnings"] == [{"text": text, "accepted": False}]
    assert "failed, 1 warning" in await run("jobs list")
    [metric] = [one for one in metrics_of(await host.stats()) if one.name == "zmqagents.jobs.warnings"]
    assert metric.values == {((AGENT, "actor"),): 1}
    await run("jobs resume actor/1 o")
    assert f"warning (accepted): {text}\n" in await run("jobs show actor/1 o")


async def batch(_):
    shipped = []
    for name in ("a", "b"):
        with suppress(ConnectionError):
            shipped.append(await step(name, ship))
    await step("report", paid, "report")
    return shipped[1]


async def test_resume_reruns_the_steps_that_show_names(host):
    job = await reaching("failed", host, batch, "o")
    command = "jobs resume actor/1 o --rerun a --rerun b"
    assert f"zmqagents {command}\n" in await run("jobs show actor/1 o")
    calls["fixed"] = 1
    await run(command)
    assert (await within(job.result()), calls["report"]) == ("'shipped'", 1)


async def test_rerun_is_refused_for_an_unknown_step_or_several_jobs(host):
    job = await reaching("failed", host, batch, "o")
    assert "no failed step 'c' to run again; it has 'a', 'b'" in await run("jobs resume actor/1 o --rerun c", 1)
    for selection in ("--all", "actor --status failed"):
        assert "applies to a single job" in await run(f"jobs resume {selection} --rerun a", 2)
    assert (await job.status()).state == "failed"


async def test_step_with_an_unstorable_result_is_shown_as_run_and_not_retried(host):
    async def opening(_):
        await step("open", object)

    job = await reaching("failed", host, opening, "o")
    [(_, status, detail, _)] = await timeline(job)
    assert (status, detail.startswith("it has run, but its result can't be stored")) == ("failed, not retried", True)
    shown = await run("jobs show actor/1 o")
    assert "in step open" in shown
    assert "has had its effect" in shown


async def test_timeline_shows_a_released_child_and_its_successor_but_no_operations(host):
    async def child(_):
        calls["fixed"] = calls["child"] - 1
        return ship()

    async def parent(agent):
        return await wait_for_job(await agent.runtime.submit(script(child), OTHER))

    job = await host.submit(script(parent), ACTOR, retry=Retry(2, backoff_s=0.001))
    await within(job.result())
    assert [row[1] for row in await timeline(job)] == ["failed, released", "finished"]


def test_timeline_shows_the_result_of_an_abandoned_step():
    job = DurableMessage(Kind.JOB, "shop/1", "o", "Order", 1_000, 1)
    abandoned = Entry("step", (("charge", 0),), 2, 3, "abandoned")
    result = "int", "application/json", b"7"
    history = JobHistory([(abandoned, None), (replace(abandoned, has_result=True), result)], [])
    rows = [(row.detail, value) for row, value in timeline_of(job, history, 4)[1:]]
    assert rows == [("by the handler", None), ("by the handler, after it had returned:", result)]


async def test_retry_names_the_steps_and_operations_after_the_first_wait(host):
    async def order(agent):
        await step("quote", paid, "quote")
        await wait_for_signal("go")
        await step("charge", paid, "charge")
        await agent.runtime.submit("never", OTHER, job_id="named", in_s=3_600)
        await (await agent.runtime.submit("never", OTHER, in_s=3_600)).signal("paid")
        await step("ship", ship)

    job = await signalled(host, order)
    announced = (await document("jobs show actor/1 o"))["retry_repeats"]["names"]
    assert [name[:13] for name in announced] == ["step 'charge'", "the submit to", "the signal 'p"]
    assert "`jobs retry` needs --force: it would keep step 'quote'" in await run("jobs show actor/1 o")
    for selection in ("actor/1 o", "--all"):
        assert "would keep step 'quote', but discard step 'charge'" in await run(f"jobs retry {selection}", 1)
    output = await run("jobs retry actor/1 o --force")
    assert f"will repeat finished work: {', '.join(announced)}\n`zmqagents jobs resume`" in output
    await reach(job, "waiting")
    await job.signal("go")
    await reach(job, "failed")
    assert (calls["quote"], calls["charge"], (await document("jobs list actor/2"))["total"]) == (1, 2, 3)


async def test_retry_after_a_clean_up_names_all_steps_but_those_of_the_clean_up(host):
    job = await reaching("waiting", host, journals.cancellable_order, "o")
    await job.cancel()
    await cleaned_up(job)
    repeats = (await document("jobs retry actor/1 o"))["repeats"]
    assert repeats == [{"agent": "actor/1", "id": "o", "count": 1, "names": ["step 'charge'"]}]


async def test_retry_says_nothing_of_steps_that_it_keeps(host):
    await reaching("failed", host, batch, "o")
    assert await run("jobs retry actor/1 o") == "retried job 'o' of 'actor/1'\n"


async def test_retry_of_many_jobs_with_many_steps_prints_a_few(host, monkeypatch):
    async def long_order(_):
        await wait_for_signal("go")
        for number in range(12):
            await step(f"item-{number}", int)
        await step("ship", ship)

    monkeypatch.setattr(job_actions, "MAX_NAMED_JOBS", 2)
    await asyncio.gather(*(signalled(host, long_order, job_id) for job_id in "abc"))
    output = await run("jobs retry --all")
    assert (output.count("step 'item-9' and 2 more\n"), "for 1 more job;" in output) == (2, True)
