"""``zmqagents jobs retry --from-step``, and finding a job with ``--contains``."""

from autogen_core import AgentId

from tests.support.clusters import eventually, within
from tests.unit.cli import test_job_journals as journals
from tests.unit.cli.test_job_journals import document, reaching, run, ship
from tests.unit.runtime.durable.steps.scripts import calls, paid, reach, script
from zmqagents import step

cluster, host, url = journals.cluster, journals.host, journals.url


async def report(_):
    await step("charge", paid, "charge")
    sources = [await step("search", paid, "search") for _ in range(2)]
    return sources, await step("ship", ship)


async def test_redo_takes_the_timelines_name_and_says_what_it_repeats(host):
    job = await reaching("failed", host, report, "o")
    calls["fixed"] = 1
    output = await run("jobs retry actor/1 o --from-step search#2")
    assert "will repeat finished work: step 'search#2'\nidempotency keys stay the same" in output
    assert (await within(job.result()), calls["charge"]) == (repr((["search 1", "search 3"], "shipped")), 1)


async def test_refusal_changes_nothing_and_names_the_way_out(host):
    calls["fixed"] = 1
    job = await reaching("succeeded", host, report, "o")
    assert "(--force)" in await run("jobs retry actor/1 o --from-step ship", 1)
    assert "it has search, search#2" in await run("jobs retry actor/1 o --from-step serch --force", 1)
    assert len(await job.steps()) == 4


async def test_bulk_redo_includes_succeeded_jobs_only_if_it_selects_them(host):
    failed = await reaching("failed", host, report, "failed")
    calls["fixed"] = 1
    await reaching("succeeded", host, report, "succeeded")
    assert "--status succeeded selects them\nretried 1 job" in await run("jobs retry --all --from-step charge --force")
    await reach(failed, "succeeded")
    assert (await document("jobs retry --status succeeded --from-step charge --force"))["retried"] == 2
    await eventually(lambda: calls["charge"] == 5)


async def test_contains_searches_agent_keys_and_job_ids_in_any_case(host):
    for key, job_id in [("ann", "Order-17"), ("order-170", "mail"), ("bob", "order-18")]:
        await host.submit(script(report), AgentId("actor", key), job_id=job_id, in_s=3_600)
    assert [job["id"] for job in (await document("jobs list --contains order-17"))["jobs"]] == ["Order-17", "mail"]
    assert [(await document(f"jobs list --contains {text}"))["total"] for text in ("actor", "actor/bob")] == [0, 1]
    assert "can't be empty" in await run("jobs cancel --all --contains=", 2)
