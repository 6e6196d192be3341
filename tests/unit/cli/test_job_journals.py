"""``zmqagents jobs`` and ``dead-letters`` on jobs with journals: resuming, cancelling, and the timeline."""

import asyncio
import json
from contextlib import suppress

import pytest
from autogen_core import AgentId
from msgspec.structs import replace
from typer.testing import CliRunner

from tests.support import phases
from tests.support.clusters import eventually, new_cluster, within
from tests.support.internals import limit_scheduler
from tests.support.timeouts import NEVER_S
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, calls, paid, reach, script
from zmqagents import JobCancelledError, Retry, step, wait_for_job, wait_for_signal
from zmqagents.cli.main import app
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.jobs.server import JobServer
from zmqagents.runtime.durable.store.journal_records import JobHistory
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.inspection import stored
from zmqagents.runtime.inspection.reports import InspectRequest
from zmqagents.runtime.inspection.timeline import timeline_of
from zmqagents.runtime.schema import key_of
from zmqagents.state import open_store

OTHER = AgentId("actor", "2")


@pytest.fixture
def url(tmp_path, monkeypatch):
    calls.clear()
    limit_scheduler(monkeypatch, sweep_s=0.05)
    monkeypatch.setenv("ZMQAGENTS_STATE", f"sqlite://{tmp_path}/shop.db")
    return f"sqlite://{tmp_path}/shop.db"


@pytest.fixture
async def cluster():
    async with new_cluster() as cluster:
        yield cluster


@pytest.fixture
async def host(cluster, url):
    return await cluster.host(Actor, state=url, instance_id="w")


async def run(command, exit_code=0):
    done = await asyncio.to_thread(CliRunner().invoke, app, command.split())
    assert done.exit_code == exit_code, done.output
    return done.output


async def document(command, exit_code=0):
    return json.loads(await run(f"{command} --json", exit_code))


async def timeline(job):
    """Without the submission and the attempts."""
    rows = (await document(f"jobs show {job.agent} {job.id}"))["timeline"]
    rows = [row for row in rows if row["kind"] not in ("submitted", "attempt")]
    return [(f"{row['kind']} {row['name']}".strip(), row["status"], row["detail"], row["payload"]) for row in rows]


async def cleaned_up(job):
    async def poll():
        while (await document(f"jobs show {job.agent} {job.id}"))["cleaning_up"]:  # noqa: ASYNC110 - as an operator would
            await asyncio.sleep(0.02)

    await within(poll())


async def reaching(state, host, function, job_id):
    job = await host.submit(script(function), ACTOR, job_id=job_id)
    await reach(job, state)
    return job


def ship():
    if not calls["fixed"]:
        raise ConnectionError("no courier")
    return "shipped"


async def approved_order(_):
    await step("charge", paid, "charge")
    return await wait_for_signal("approval"), await step("ship", ship)


async def compensating_order(_):
    try:
        await step("ship", ship)
    except ConnectionError:
        await step("refund", paid, "refund")
        raise


async def cancellable_order(_):
    await step("charge", paid, "charge")
    try:
        await wait_for_signal("approval")
    except asyncio.CancelledError:
        await step("refund", paid, "refund")
        raise


async def family(agent):
    """Waits for a child, which waits for a grandchild."""
    depth = int(agent.id.key)
    child = script(family) if depth == 1 else script(cancellable_order)
    return await wait_for_job(await agent.runtime.submit(child, AgentId("actor", str(depth + 1)), job_id="child"))


async def failed_after_approval(host):
    job = await reaching("waiting", host, approved_order, "approved")
    await job.signal("approval", "yes")
    await reach(job, "failed")
    return job


async def test_resume_keeps_steps_and_signals(host):
    job = await failed_after_approval(host)
    assert (await timeline(job))[-1] == ("step ship", "failed, released", "ConnectionError: no courier", None)
    calls["fixed"] = 1
    assert await run("jobs resume actor/1 approved") == "resumed job 'approved' of 'actor/1'\n"
    assert (await within(job.result()), calls["charge"]) == ("('yes', 'shipped')", 1)
    assert "can't be resumed: its state is succeeded" in await run("jobs resume actor/1 approved", 1)


async def test_refused_resume_names_the_later_steps_and_does_not_stop_the_others(host):
    refunded = await reaching("failed", host, compensating_order, "refunded")
    job = await failed_after_approval(host)
    calls["fixed"] = 1
    assert "step 'refund' acted on its failure" in await run("jobs resume actor/1 refunded", 1)
    outcome = await document("jobs resume --all", 1)
    assert (outcome["resumed"], outcome["skipped"], [one["id"] for one in outcome["refused"]]) == (1, 0, ["refunded"])
    assert await within(job.result()) == "('yes', 'shipped')"
    assert "step 'refund'" in await run("jobs resume actor --status failed", 1)
    assert (await refunded.status()).state == "failed"


async def test_dead_letter_is_resumed_with_its_signals(host, url):
    job = await failed_after_approval(host)
    store = open_store(url)
    records = MessageStore(store)
    failed = await records.get(key_of("actor/1", Kind.JOB, job.id))
    await records.put(replace(failed, dead=True, error="three crashes"))
    await store.close()
    calls["fixed"] = 1
    assert await run("dead-letters resume --all") == "resumed 1 dead letter\n"
    assert (await within(job.result()), calls["charge"]) == ("('yes', 'shipped')", 1)


async def test_job_that_is_cancelled_while_no_host_runs_cleans_up_later(cluster, host, url, tmp_path):
    job = await reaching("waiting", host, cancellable_order, "o")
    await host.stop()
    await run("jobs cancel actor/1 o")
    [listed] = (await document("jobs list --status cancelled"))["jobs"]
    assert (listed["state"], listed["cleaning_up"], listed["due"], listed["expires"]) == ("cancelled", True, None, None)
    assert "cancelled, cleaning up" in await run("jobs list")
    assert (await document("jobs list --status queued"))["total"] == 0
    assert [row[:2] for row in await timeline(job)][1:] == [
        ("wait approval", "abandoned"),
        ("cancelled", ""),
        ("clean-up", "queued"),
    ]
    assert "its state is cancelled" in await run("jobs cancel actor/1 o", 1)
    assert await run("jobs cancel --all") == "cancelled 0 jobs\n"
    for refused in ("retry actor/1 o", "retry --all"):
        assert "its clean-up is still queued" in await run(f"jobs {refused}", 1)
    assert "has finished (cancelled)" in await run("jobs signal actor/1 o approval", 1)
    store = open_store(url)
    for agent in ("actor", "actor/1"):
        report = (await stored.read(store, InspectRequest(agent, stored=True))).stored
        assert report.counts == {"job": {"cancelled": 1}}
    await store.close()

    (tmp_path / "backup").write_text((await asyncio.to_thread(CliRunner().invoke, app, ["state", "export"])).stdout)
    copy = f"sqlite://{tmp_path}/copy.db"
    await run(f"state import {tmp_path}/backup --state {copy}")
    later = await cluster.host(Actor, state=copy)
    await eventually(lambda: calls["refund"])
    with pytest.raises(JobCancelledError):
        await later.job(ACTOR, "o").result()
    assert (calls["charge"], calls["refund"]) == (1, 1)


async def test_running_job_cleans_up_once_and_can_then_be_retried(host):
    async def slow_order(_):
        await step("charge", paid, "charge")
        try:
            await step("pack", lambda: calls.update(["pack"]) or asyncio.sleep(NEVER_S))
        finally:
            await step("refund", paid, "refund")

    job = await host.submit(script(slow_order), ACTOR, job_id="o")
    await eventually(lambda: calls["pack"])
    await run("jobs cancel actor/1 o")
    await cleaned_up(job)
    assert await timeline(job) == [
        ("step charge", "done", "", "charge 1"),
        ("cancelled", "", "", None),
        ("clean-up", "done", "", None),
        ("step refund", "done", "", "refund 1"),
    ]
    assert calls["pack"] == 1
    await run("jobs retry actor/1 o")
    await eventually(lambda: (calls["charge"], calls["pack"]) == (2, 2))
    await job.cancel()


@pytest.mark.parametrize("does_step_end", [False, True])
async def test_job_that_is_cancelled_in_its_first_step_cleans_up(host, does_step_end):
    charged = asyncio.Event()

    async def charging(_):
        try:
            await step("charge", lambda: calls.update(["charge"]) or charged.wait())
            await step("ship", paid, "ship")
        except asyncio.CancelledError:
            await step("refund", paid, "refund")
            raise

    job = await host.submit(script(charging), ACTOR, job_id="o")
    await eventually(lambda: calls["charge"])
    await run("jobs cancel actor/1 o")
    if does_step_end:
        charged.set()
    await eventually(lambda: calls["refund"])
    await cleaned_up(job)
    assert (calls["charge"], calls["ship"], calls["refund"], (await job.status()).state) == (1, 0, 1, "cancelled")


async def test_failed_clean_up_is_in_the_timeline(host):
    async def unrefundable(_):
        try:
            await wait_for_signal("approval")
        finally:
            await step("refund", ship)

    job = await reaching("waiting", host, unrefundable, "o")
    await run("jobs cancel actor/1 o")
    await cleaned_up(job)
    assert ("clean-up", "failed", "ConnectionError: no courier", None) in await timeline(job)


async def waiting_family(host):
    jobs = [await reaching("waiting", host, family, "top"), host.job(OTHER, "child")]
    await reach(jobs[1], "waiting")
    jobs.append(host.job(AgentId("actor", "3"), "child"))
    await reach(jobs[2], "waiting")
    return jobs


@pytest.mark.parametrize("selection", ["actor/1 top", "actor/1 --all"])
async def test_cancel_with_children_reaches_all_descendants(host, selection):
    jobs = await waiting_family(host)
    await run("jobs cancel --children", 2)
    assert (await document(f"jobs cancel {selection} --children"))["descendants"] == 2
    assert [(await job.status()).state for job in jobs] == ["cancelled"] * 3
    await eventually(lambda: calls["refund"] == 1)


async def test_children_of_a_job_that_was_cancelled_alone_can_be_cancelled_later(host):
    jobs = await waiting_family(host)
    await run("jobs cancel actor/1 top")
    await cleaned_up(jobs[0])
    assert (await jobs[1].status()).state == "waiting"
    assert "cancelled 2 descendants of job 'top'" in await run("jobs cancel actor/1 top --children")


async def test_clean_up_does_not_submit_a_child_whose_submission_was_cut_off(cluster, url, monkeypatch):
    async def parent(agent):
        await step("charge", paid, "charge")
        try:
            await wait_for_job(await agent.runtime.submit(script(approved_order), OTHER, job_id="child"))
        except asyncio.CancelledError:
            await step("refund", paid, "refund")
            raise

    def hang_once(server, submission, responder):
        calls[submission.id] += 1
        if (submission.id, calls["child"]) != ("child", 1):
            submit(server, submission, responder)

    submit = JobServer._submit
    monkeypatch.setattr(JobServer, "_submit", hang_once)
    first = await cluster.host(Actor, state=url, drain_timeout_s=0.01)
    job = await first.submit(script(parent), ACTOR, job_id="top")
    await eventually(lambda: calls["child"])
    await first.stop()
    await run("jobs cancel actor/1 top --children")
    await cluster.host(Actor, state=url)
    await cleaned_up(job)
    assert (calls["refund"], [one["id"] for one in (await document("jobs list"))["jobs"]]) == (1, ["top"])


async def test_cancelled_child_wakes_its_parent(host, monkeypatch):
    async def parent(agent):
        return await wait_for_job(await agent.runtime.submit("never", OTHER, job_id="child", in_s=3_600))

    monkeypatch.setattr(t, "MIN_RECHECK_MS", 3_600_000)
    job = await reaching("waiting", host, parent, "top")
    assert await timeline(job) == [("child actor/2 child", "waiting", "", None)]
    await run("jobs cancel actor/2 child")
    await reach(job, "failed")
    assert [row[:2] for row in await timeline(job)] == [("child actor/2 child", "cancelled, released")]


async def test_timeline_shows_how_each_step_and_job_has_ended(host):
    def flaky():
        calls["flaky"] += 1
        if calls["flaky"] == 1:
            raise OSError("busy")
        return "ok"

    async def quick(_):
        return 7

    async def eventful(agent):
        with suppress(ConnectionError):
            await step.options(retry=Retry(2, backoff_s=0.001))("ship", ship)
        await step.options(retry=Retry(2, backoff_s=0.001))("flaky", flaky)
        with suppress(TimeoutError):
            await asyncio.wait_for(step("slow", asyncio.sleep, NEVER_S), 0.05)
        child = await agent.runtime.submit(script(quick), OTHER, job_id="quick")
        await wait_for_job(child)
        await child.result()
        with suppress(ConnectionError):
            await wait_for_job(await agent.runtime.submit(script(compensating_order), OTHER, job_id="failing"))
        with suppress(TimeoutError):
            await wait_for_job(await agent.runtime.submit("never", OTHER, job_id="late", in_s=3_600), timeout_s=0)
        await wait_for_job(agent.runtime.job(OTHER, "stranger"))
        calls["last"] += 1
        await step.options(retry=Retry(3, backoff_s=200))("notify", ship)

    await (await host.submit(script(quick), OTHER, job_id="stranger")).result()
    job = await host.submit(script(eventful), ACTOR, job_id="o")
    await eventually(lambda: calls["last"])
    await reach(job, "waiting")
    await job.signal("typo", 1)
    rows = await timeline(job)
    assert rows[5][:2] == ("child actor/2 late", "timed out")
    assert rows[:5] + rows[6:] == [
        ("step ship", "failed", "in try 2: ConnectionError: no courier", None),
        ("step flaky", "done", "in try 2:", "ok"),
        ("step slow", "cancelled", "by the handler", None),
        ("child actor/2 quick", "finished", "", "7"),
        ("child actor/2 failing", "failed", "ConnectionError: no courier", None),
        ("wait for actor/2 stranger", "finished", "", "7"),
        ("step notify", "retrying", "try 1 failed: ConnectionError: no courier", None),
        ("signal typo", "unread", "", 1),
    ]
    shown = await run("jobs show actor/1 o")
    assert "no courier; next at 2" in shown
    assert "until" not in shown


def test_attempt_that_ends_for_a_late_signal_is_no_failure():
    job = phases.after(
        phases.started(DurableMessage(Kind.JOB, "actor/1", "o", "str", 1_000, 1), 2, host="w"),
        t.SignalMissed(),
        now_ms=3,
    )
    assert [row.status for row, _ in timeline_of(job, JobHistory([], []), 4)] == ["", "late signal"]


async def test_show_leads_with_the_cause_and_leaves_the_traceback_to_verbose(host):
    async def limit():
        return {"taxi": 80}["dinner"]

    @script
    async def expense(agent):
        with suppress(ValueError):
            await step("handled", int, "x")
        await step("look up", paid, "look up")
        await step("limit", limit)

    await reach(await host.submit(expense, ACTOR, job_id="o"), "failed")
    shown = await run("jobs show actor/1 o")
    lead = [line.strip() for line in shown.partition("\n\n")[0].splitlines()]
    assert lead[:3] == ["job 'o' of 'actor/1' failed:", "KeyError: 'dinner'", "in step limit"]
    assert lead[-1] == 'return {"taxi": 80}["dinner"]'
    assert len(lead) <= 9
    assert "Traceback" not in shown
    assert "Traceback" in await run("jobs show actor/1 o --verbose")


async def test_job_state_given_as_the_store_points_to_status():
    assert "--status failed" in await run("jobs list --state failed", exit_code=2)
