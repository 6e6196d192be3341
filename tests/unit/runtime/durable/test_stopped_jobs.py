"""What callers and operators see of a job that has stopped because its replay differs."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually
from tests.support.stopped_jobs import deploy, order, quote, stopped, stopped_order
from tests.twins.clock import block_loop
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, calls, flaky, paid, reach, script
from zmqagents import (
    CallTimeoutError,
    ConfigError,
    JobBlockedError,
    JobCancelledError,
    JobError,
    JobFailedError,
    StateError,
    User,
    ZmqAgentRuntime,
    step,
    wait_for_job,
    wait_for_signal,
)
from zmqagents.protocol.wire.records import STOPS_JOBS
from zmqagents.runtime.api.current_job import begin_turn
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.jobs.server import JobServer

OTHER = AgentId("actor", "2")
DAY_S = 86_400
BLOCKED = r"job 'o' of 'actor/1' is blocked: .*'quote'.*changed=\"keep\".*changed=\"run\""


@pytest.fixture
async def host(start_host):
    calls.clear()
    return await start_host(Actor)


@pytest.fixture
def outdated_home(monkeypatch):
    supports = ClusterView.supports
    monkeypatch.setattr(
        ClusterView,
        "supports",
        lambda view, node_id, feature: feature != STOPS_JOBS and supports(view, node_id, feature),
    )


def now_s():
    return asyncio.get_running_loop().time()


# -- callers


async def test_waiting_caller_is_told_a_minute_after_the_stop(caller):
    job = await caller.submit(script(order), ACTOR, job_id="o")
    waiting = asyncio.create_task(job.result())
    await reach(job, "waiting")
    await asyncio.sleep(100)
    deploy(1)
    await job.signal("go")
    await stopped(job)
    stopped_s = now_s()
    with pytest.raises(JobBlockedError, match=BLOCKED):
        await waiting
    assert 59 < now_s() - stopped_s < 61


@pytest.mark.parametrize("timeout_s", [0, 5])
async def test_result_times_out_in_the_first_minute_and_then_raises_at_once(caller, timeout_s):
    job = await stopped_order(caller)
    with pytest.raises(CallTimeoutError):
        await job.result(timeout_s)
    await asyncio.sleep(60)
    began_s = now_s()
    with pytest.raises(JobBlockedError, match=BLOCKED):
        await job.result(timeout_s)
    assert now_s() - began_s < 1


async def test_reader_of_parts_gets_the_status_and_then_the_error(caller):
    parts = (await stopped_order(caller)).parts(with_status=True)
    assert "'quote'" in (await anext(parts)).difference
    with pytest.raises(JobBlockedError, match=BLOCKED):
        [_ async for _ in parts]


@pytest.mark.parametrize(("changed", "result", "quotes"), [("keep", "10", 1), ("run", "11", 2)])
async def test_result_can_be_called_again_after_a_decision(caller, changed, result, quotes):
    job = await stopped_order(caller)
    with pytest.raises(JobBlockedError):
        await job.result()
    assert await job.resume(changed=changed)
    assert (await job.result(), calls["quote"], (await job.status()).difference) == (result, quotes, None)
    assert not await job.resume(changed=changed)


async def test_plain_resume_accepts_nothing(caller):
    job = await stopped_order(caller)
    assert await job.resume()
    with pytest.raises(JobBlockedError):
        await job.result()
    assert calls["charge"] == 0
    deploy(0)
    assert await job.resume()
    assert await job.result() == "10"


async def read_parts(job):
    async for _ in job.parts():
        pass
    return await job.result()


@pytest.mark.parametrize("wait", [lambda job: job.result(), wait_for_job, read_parts], ids=["result", "wait", "parts"])
async def test_parent_waits_without_polling(host, wait, monkeypatch):
    async def parent(agent):
        return await wait(await agent.runtime.submit(script(order), ACTOR, job_id="o"))

    job, child = await host.submit(script(parent), OTHER), host.job(ACTOR, "o")
    await eventually(lambda: calls["quote"])
    await reach(child, "waiting")
    deploy(1)
    await child.signal("go")
    await stopped(child)
    reports, report = [], JobServer._report
    monkeypatch.setattr(JobServer, "_report", lambda *arguments: reports.append(1) or report(*arguments))
    with pytest.raises(CallTimeoutError):
        await job.result(300)
    assert len(reports) < 50
    await child.resume(changed="keep")
    assert await job.result() == "'10'"


async def test_turn_is_told_and_can_ask_again(host):
    async def tool(job):
        try:
            return await job.result()
        except JobBlockedError:
            calls["told"] += 1
        await job.resume(changed="keep")
        return await job.result()

    async def turn(agent):
        begin_turn()
        return await step("tool", tool, agent.runtime.job(ACTOR, "o"))

    await stopped_order(host)
    assert (await (await host.submit(script(turn), OTHER)).result(), calls["told"]) == ("'10'", 1)


async def test_job_whose_callee_is_told_fails_instead_of_waiting_for_an_outage_to_end(host):
    async def callee(agent):
        return await agent.runtime.job(ACTOR, "o").result()

    async def asking(agent):
        return await agent.runtime.send_message(script(callee), AgentId("actor", "3"))

    await stopped_order(host)
    job = await host.submit(script(asking), OTHER)
    with pytest.raises(JobBlockedError, match=BLOCKED):
        await job.result()
    assert ((await job.status()).state, calls["callee"]) == ("failed", 1)


async def test_turn_fails_at_once_and_takes_a_decision(host):
    async def turn(agent):
        begin_turn()
        return await order(agent)

    job = await stopped_order(host, turn)
    with pytest.raises(JobFailedError, match="'quote'"):
        await job.result(0)
    assert await job.resume(changed="keep")
    assert await job.result() == "10"


# -- it loses nothing


async def test_stopped_job_is_queued_without_a_due_time(caller):
    status = await (await stopped_order(caller)).status()
    assert (status.state, status.due, status.finished) == ("queued", None, None)
    assert status.last_error.startswith(f"blocked: {status.difference}")
    assert [job.listed_status async for job in caller.jobs(ACTOR, state="queued")] == [status]


async def test_stopped_job_can_be_cancelled_and_cleans_up(caller):
    async def booking(_):
        try:
            await quote()
            await wait_for_signal("go")
        except asyncio.CancelledError:
            await step("undo", paid, "undo")
            raise

    job = await stopped_order(caller, booking)
    assert calls["undo"] == 0
    assert await job.cancel()
    with pytest.raises(JobCancelledError):
        await job.result()
    await eventually(lambda: calls["undo"])
    status = await job.status()
    assert (status.state, status.difference, status.last_error) == ("cancelled", None, None)


async def test_signals_are_kept_and_start_no_replay(caller):
    async def collecting(agent):
        await order(agent)
        return [await wait_for_signal("item") for _ in range(3)]

    job = await stopped_order(caller, collecting)
    await asyncio.sleep(60)  # the replays that follow a change of hosts are over
    replays = calls["collecting"]
    for item in "abc":
        await job.signal("item", item)
    await asyncio.sleep(300)
    assert calls["collecting"] == replays
    await job.resume(changed="keep")
    assert await job.result() == repr(["a", "b", "c"])


async def test_open_approval_can_be_decided_while_the_job_is_stopped(host):
    async def approving(_):
        await quote()
        return await asyncio.gather(wait_for_signal("go"), wait_for_signal("ok", approvers="managers"))

    job = await stopped_order(host, approving)
    await job.signal("ok", "granted", user=User("bob", {"managers"}))
    assert (await stopped(job)).state == "queued"
    await job.resume(changed="keep")
    assert await job.result() == repr([None, "granted"])


async def test_nothing_of_a_stopped_job_expires(host, start_host):
    async def child(_):
        return "packed"

    async def packing(agent):
        packed = await agent.runtime.submit(script(child), OTHER, retention_s=1)
        await quote()
        await asyncio.gather(wait_for_signal("go"), wait_for_signal("ok", approvers="managers"))
        return await wait_for_signal("address"), await wait_for_job(packed)

    await (await stopped_order(host, packing, retention_s=1)).signal("address", "Elm Street")
    for _ in range(2):
        await host.stop()
        block_loop(400 * DAY_S)
        host = await start_host(Actor)
        await asyncio.sleep(120)  # in which expired records are purged
    job = host.job(ACTOR, "o")
    assert (await stopped(job)).state == "queued"
    await job.signal("ok", user=User("bob", {"managers"}))
    await job.resume(changed="keep")
    assert (await job.result(), calls["quote"], calls["child"]) == (repr(("Elm Street", "'packed'")), 1, 1)


async def test_metric_counts_a_stopped_job(host):
    await stopped_order(host)
    await host.stats()
    await asyncio.sleep(60)
    assert [backlog.blocked for backlog in (await host.stats()).backlogs] == [1]


# -- refusals


async def refunding(_):
    await step("charge", paid, "charge")
    await wait_for_signal("go")
    await step("refund", paid, "refund")
    raise LookupError


async def failed(runtime, function):
    job = await runtime.submit(script(function), ACTOR)
    await job.signal("go")
    await reach(job, "failed")
    return job


@pytest.mark.parametrize(("changed", "error"), [("", ValueError), ("Keep", ValueError), (True, TypeError)])
async def test_invalid_decision_is_refused(host, changed, error):
    with pytest.raises(error, match=r'changed.*"keep".*"run"'):
        await host.job(ACTOR, "o").resume(changed=changed)


async def test_decision_is_refused_for_a_job_that_has_failed_for_another_reason(caller):
    job = await failed(caller, refunding)
    with pytest.raises(JobError, match=r"has not stopped at a difference.*without changed="):
        await job.resume(changed="run")
    assert (await job.status()).state == "failed"


@pytest.mark.usefixtures("outdated_home")
async def test_decision_is_not_sent_to_a_home_that_would_ignore_it(caller):
    job = await stopped_order(caller)
    with pytest.raises(StateError, match=r"was not resumed.*0\.13\.0"):
        await job.resume(changed="keep")


async def test_retry_needs_force_to_discard_a_refund_and_keep_the_charge(caller):
    job = await failed(caller, refunding)
    with pytest.raises(JobError, match=r"force=True.*keep step 'charge', but discard step 'refund'.*resume.*from_step"):
        await job.retry()
    assert ((await job.status()).state, len(await job.steps())) == ("failed", 2)
    assert await job.retry(force=True)
    assert [kept.name for kept in await job.steps()] == ["charge"]


async def test_retry_needs_force_to_keep_a_recorded_call_and_discard_a_step(caller):
    async def charge(_):
        return "charged"

    async def calling(agent):
        await agent.runtime.send_message(script(charge), OTHER)
        await wait_for_signal("go")
        raise LookupError(await step("refund", paid, "refund"))

    with pytest.raises(JobError, match=r"would keep .*actor/2.*, but discard step 'refund'"):
        await (await failed(caller, calling)).retry()


async def test_retry_needs_force_to_ship_what_the_job_has_refunded(caller):
    async def saga(_):
        try:
            await step("ship", flaky, "ship")
        except ConnectionError:
            await step("refund", paid, "refund")
            raise

    job = await caller.submit(script(saga), ACTOR)
    await reach(job, "failed")
    with pytest.raises(JobError, match=r"force=True.*'ship' would run again, but step 'refund' has followed"):
        await job.retry()
    assert await job.retry(force=True)


async def test_retry_of_a_batch_needs_no_force(caller):
    async def batch(_):
        errors = []
        for item, failures in (("a", 1), ("b", 0)):
            try:
                await step(item, flaky, item, failures)
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("some items have failed", errors)

    job = await caller.submit(script(batch), ACTOR)
    await reach(job, "failed")
    assert await job.retry()
    assert (await job.result(), calls["a"], calls["b"]) == ("None", 2, 1)


async def test_retry_needs_no_force_if_it_keeps_all_finished_steps_or_none(caller):
    async def keeping(_):
        await step("charge", paid, "charge")
        await wait_for_signal("go")
        await step("ship", flaky, "ship")

    async def discarding(_):
        await wait_for_signal("go")
        await step("charge", paid, "charge")
        raise LookupError

    for function in (keeping, discarding):
        assert await (await failed(caller, function)).retry()


@pytest.mark.usefixtures("outdated_home")
async def test_caller_checks_a_retry_for_a_home_that_would_not(caller):
    job = await failed(caller, refunding)
    with pytest.raises(JobError, match=r"needs force=True.*0\.13\.0"):
        await job.retry()
    assert await job.retry(force=True)


@pytest.mark.parametrize("value", [True, False])
def test_strict_replay_names_the_upgrade_step(value):
    with pytest.raises(ConfigError, match=r"strict_replay was removed.*zmqagents jobs check"):
        ZmqAgentRuntime(strict_replay=value)
