"""``zmqagents jobs`` and ``dead-letters``, and what ``state`` does with jobs."""

import asyncio
import json
import time
from contextlib import suppress
from unittest.mock import Mock

import pytest
from autogen_core import AgentId, TopicId, TypeSubscription, UnknownPayload
from pydantic import BaseModel
from typer.testing import CliRunner

from tests.support import phases
from tests.support.clusters import eventually, new_cluster, new_name
from tests.support.internals import lifecycle_of
from tests.unit.runtime.durable.workers import WORKER, Work, Worker
from zmqagents import JobFailedError
from zmqagents.cli.main import app
from zmqagents.http import user_key
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.scheduler.reader import Backlogs, SchedulerLimits
from zmqagents.runtime.durable.store import storage
from zmqagents.runtime.schema import key_of
from zmqagents.runtime.telemetry.stats import StatsRequest
from zmqagents.state import open_store

CLUSTER = new_name()  # a test continues in the store that `fill` has claimed


class Order(BaseModel):
    item: str
    count: int = 1


async def fill(url):
    async with new_cluster(CLUSTER) as cluster:
        runtime = await cluster.host(state=url)
        unreadable = UnknownPayload("Old", "application/x-old", b"\xff")
        messages = {"good": Work("a"), "bad": Work("b", failures=999), "old": unreadable}
        jobs = [await runtime.submit(message, WORKER, job_id=name) for name, message in messages.items()]
        await Worker.register(runtime, "worker", Worker)
        await runtime.submit(Work("c"), WORKER, job_id="later", in_s=3600)
        await runtime.remind(WORKER, Work("d"), name="daily", in_s=3600)
        for job in jobs:
            with suppress(OSError, JobFailedError):
                await job.result()


@pytest.fixture(autouse=True)
def _store(tmp_path, monkeypatch):
    asyncio.run(fill(f"sqlite://{tmp_path}/shop.db"))
    monkeypatch.setenv("ZMQAGENTS_STATE", f"sqlite://{tmp_path}/shop.db")


def run(command, exit_code=0):
    done = CliRunner().invoke(app, command.split())
    assert done.exit_code == exit_code, done.output
    return done.stderr if exit_code else done.stdout


def document(command):
    return json.loads(run(f"{command} --json"))


def states(options=""):
    return {job["id"]: job["state"] for job in document(f"jobs list {options}")["jobs"]}


def test_jobs_are_listed_shown_cancelled_and_retried():
    assert states() == {"good": "succeeded", "bad": "failed", "old": "failed", "later": "queued"}
    assert (states("--status failed --limit 1"), states("other/")) == ({"old": "failed"}, {})
    assert "ConnectionResetError: b" in run("jobs list")
    assert document("jobs show worker/1 good")["result"] == "A"
    assert "in on_work" in run("jobs show worker/1 bad")
    assert "its state is succeeded" in run("jobs cancel worker/1 good", 1)
    assert "has no job 'nope'" in run("jobs retry worker/1 nope", 1)
    run("jobs cancel worker/1 later")
    run("jobs retry worker/1 bad")
    assert (states()["later"], states()["bad"]) == ("cancelled", "queued")


def test_file_in_a_job_is_abridged_only_on_a_terminal(tmp_path, monkeypatch):
    photo = "iVBORw0K" * 1_000

    async def submit():
        async with new_cluster(CLUSTER) as cluster:
            host = await cluster.host(Worker, state=f"sqlite://{tmp_path}/shop.db")
            await host.submit(Work(photo), WORKER, job_id="photo", in_s=3_600)

    asyncio.run(submit())
    assert photo in run("jobs show worker/1 photo")
    monkeypatch.setattr("zmqagents.cli.output.sys", Mock(**{"stdout.isatty.return_value": True}))
    assert f'"{photo[:40]}... (8,000 characters; see --json)"' in run("jobs show worker/1 photo")
    assert document("jobs show worker/1 photo")["message"]["name"] == photo


async def add_jobs_of_users(url):
    async with new_cluster(CLUSTER) as cluster:
        runtime = await cluster.host(state=url)
        for user in ("ann", "bob"):
            for name, agent in (("own", AgentId("worker", user_key(user, "1"))), ("shared", WORKER)):
                await runtime.submit(Work("e"), agent, job_id=f"{user}-{name}", user=user)


def test_jobs_are_shown_with_their_user_and_selected_by_it(tmp_path):
    columns = run("jobs list").splitlines()[0].split()
    asyncio.run(add_jobs_of_users(f"sqlite://{tmp_path}/shop.db"))
    heading, *rows = (line.split() for line in run("jobs list").splitlines())
    assert (heading, [row[-1] for row in rows]) == ([*columns, "USER"], [*"----", "ann", "ann", "bob", "bob"])
    found = document("jobs list --user ann")["jobs"]
    assert [(job["id"], job["user"]) for job in found] == [("ann-own", "ann"), ("ann-shared", "ann")]
    assert document("jobs show worker/1 bob-shared")["user"] == "bob"
    assert run("jobs cancel --user=") == "cancelled 0 jobs\n"
    run("jobs cancel --user bob")
    assert list(states("--status cancelled")) == ["bob-own", "bob-shared"]


@pytest.mark.parametrize(("verb", "state"), [("retry", "queued"), ("delete", None)])
def test_dead_letter_has_its_bytes_until_it_is_retried_or_deleted(verb, state):
    assert [one["id"] for one in document("dead-letters list")["dead_letters"]] == ["old"]
    assert document("dead-letters show worker/1 old")["message"]["base64"] == "/w=="
    run(f"dead-letters {verb} worker/1 old")
    assert (document("dead-letters list")["total"], states().get("old")) == (0, state)


def test_reminder_is_shown_and_cancelled():
    assert document("reminders show worker/1 daily")["kind"] == "reminder"
    assert "has no reminder 'later'" in run("reminders cancel worker/1 later", 1)
    assert run("reminders cancel worker --all") == "cancelled 1 reminder\n"
    assert (document("state list --reminders")["reminders"], states()["later"]) == ([], "queued")


async def add_dead_letters(url):
    store = open_store(url)
    for key, name in (("1", "Older"), ("10", "Old"), ("2", "Oldest")):
        job = DurableMessage(Kind.JOB, f"worker/{key}", name, name, time.time_ns() // 1_000, 0, body=b"")
        await storage.MessageStore(store).put(phases.after(job, t.GivenUp("unreadable"), now_ms=store.now_ms()))
    await store.close()


def test_dead_letters_are_retried_and_deleted_by_filter(tmp_path):
    def remaining():
        return [f"{one['agent']} {one['id']}" for one in document("dead-letters list")["dead_letters"]]

    asyncio.run(add_dead_letters(f"sqlite://{tmp_path}/shop.db"))
    for refused in ("", "worker/1", "worker/1 old --all", "--error=", "--since yesterday"):
        run(f"dead-letters delete {refused}", 2)
    for nothing in ("--kind event", "--until 1h", "--since 2999-01-01", "--error nonsense", "work --all"):
        assert run(f"dead-letters delete {nothing}") == "deleted 0 dead letters\n"
    assert document("dead-letters retry worker/1 --message-type Old --since 1h")["retried"] == 1
    assert (remaining(), states()["old"]) == (["worker/1 Older", "worker/10 Old", "worker/2 Oldest"], "queued")
    run("dead-letters delete worker/1 --all")
    assert remaining() == ["worker/10 Old", "worker/2 Oldest"]
    assert run("dead-letters retry --all") == "retried 2 dead letters\n"
    assert list(states("--status queued")) == ["old", "later", "Old", "Oldest"]


def test_waiting_events_are_listed_and_shown(tmp_path):
    async def publish():
        async with new_cluster(CLUSTER) as cluster:
            host = await cluster.host(Worker, state=f"sqlite://{tmp_path}/shop.db")
            await host.add_subscription(TypeSubscription("orders", "worker"))
            publisher = await cluster.host(state=f"sqlite://{tmp_path}/shop.db")
            await publisher.wait_for_agents("worker")
            await host.stop()
            await publisher.publish_message(Order(item="tea"), TopicId("orders", "eu"), durable=True)

    assert document("events list")["events"] == []
    asyncio.run(publish())
    [event] = document("events list worker/")["events"]
    assert (event["agent"], event["message_type"], event["state"]) == ("worker/eu", "Order", "queued")
    assert document(f"events show worker/eu {event['id']}")["message"] == {"item": "tea", "count": 1}


def test_listing_unfinished_jobs_reads_no_finished_ones(monkeypatch):
    decoded = []
    message_of = storage.message_of
    monkeypatch.setattr(storage, "message_of", lambda record: decoded.append(record.queue) or message_of(record))
    assert states("--status queued") == {"later": "queued"}
    assert decoded
    assert {"finished", "dead"}.isdisjoint(decoded)


def test_backlog_is_listed_and_exported_as_ordinary_queued_jobs(tmp_path):
    async def move_to_backlog():
        store = open_store(f"sqlite://{tmp_path}/shop.db")
        records = storage.MessageStore(store)
        await Backlogs(records, SchedulerLimits()).add(
            "worker/1", [await records.get(key_of("worker/1", Kind.JOB, "later"))]
        )
        await store.close()

    before = run("state export")
    asyncio.run(move_to_backlog())
    assert states("--status queued") == {"later": "queued"}
    assert run("state export") == before


async def test_blocked_work_is_listed_and_counted(tmp_path):
    store = open_store(f"sqlite://{tmp_path}/shop.db")
    now_ms = store.now_ms()
    for kind in (Kind.JOB, Kind.EVENT):
        message = DurableMessage(kind, "worker/1", "new", "Refund", now_ms * 1_000, now_ms, body=b"")
        await storage.MessageStore(store).put(
            phases.after(message, t.NoCapableHost(None, now_ms + 3_600_000), now_ms=now_ms)
        )
    await store.close()
    [event] = (await asyncio.to_thread(document, "events list"))["events"]
    assert event["waits_for"] == "a host that can handle it"
    assert (await asyncio.to_thread(run, "events list")).endswith("handles 'Refund'\n")
    assert "new" in await asyncio.to_thread(states, "--status queued")
    async with new_cluster(CLUSTER) as cluster:
        host = await cluster.host(Worker, state=f"sqlite://{tmp_path}/shop.db")
        await eventually(lambda: [one.blocked for one in lifecycle_of(host).stats.take(StatsRequest()).backlogs] == [2])


def test_jobs_are_cancelled_and_retried_by_filter():
    run("jobs cancel worker/1", 2)
    assert run("jobs retry worker --message-type Work") == "retried 1 job\n"
    assert run("jobs cancel worker/1 --status running") == "cancelled 0 jobs\n"
    assert run("jobs cancel --all") == "cancelled 2 jobs\n"
    assert states() == {"good": "succeeded", "bad": "cancelled", "old": "failed", "later": "cancelled"}
    assert [one["name"] for one in document("state list --reminders")["reminders"]] == ["daily"]


def test_import_restores_what_forget_has_deleted(tmp_path):
    commands = "jobs list", "dead-letters show worker/1 old", "jobs show worker/1 good", "state list --reminders"
    before = list(map(document, commands))
    assert [one["name"] for one in before[-1]["reminders"]] == ["daily"]
    (tmp_path / "backup").write_text(run("state export"))
    run("state forget worker/1")
    assert (states(), document(commands[-1])["reminders"]) == ({}, [])
    run(f"state import {tmp_path}/backup")
    assert list(map(document, commands)) == before


def test_show_prints_a_model_with_unset_fields_as_plain_json(tmp_path):
    async def submit():
        async with new_cluster(CLUSTER) as cluster:
            runtime = await cluster.host(Worker, state=f"sqlite://{tmp_path}/shop.db")
            await runtime.submit(Order(item="tea"), WORKER, job_id="order", in_s=3600)

    asyncio.run(submit())
    assert document("jobs show worker/1 order")["message"] == {"item": "tea", "count": 1}
