"""Typed and chunked states, jobs in every state, events, dead letters, and conversations of the first two adapters."""

import asyncio

import pytest
from autogen_core import AgentId, TopicId, UnknownPayload

from tests.compatibility.office import (
    BOSS,
    CHUNKED,
    HAS_AGENT_FRAMEWORK,
    TYPED,
    WEEK_S,
    RefusedError,
    Task,
    clerk,
    host_assistant,
    host_clerks,
    host_poet,
    receipt,
    tasks_done,
)
from tests.compatibility.stored.scene import releases_from
from zmqagents import JobCancelledError, JobConflictError, JobFailedError, Retry, agentchat

RELEASES = releases_from("0.2.0")
ON_SERVERS = True


async def begin_events(runtime, dead_letters):
    await runtime.publish_message(Task("handled"), TopicId("audit", "receipt"), message_id="e-1", durable=True)
    await runtime.publish_message(Task("refused", "raise"), TopicId("audit", "dead"), message_id="e-2", durable=True)
    while not dead_letters:  # noqa: ASYNC110 - stop_when_idle of 0.4.0 doesn't wait for the retries
        await asyncio.sleep(0.02)
    await runtime.stop_when_idle()


async def begin_jobs(runtime, starts, dead_letters):
    async def submit(name, fault="", key=None, **options):
        return await runtime.submit(Task(name, fault), clerk(key or name), job_id=name, **options)

    async def is_under_way():
        have_started = starts["retrying"] > 1 and starts["child"] and starts["reminder"]
        states = [(await job.status()).state for job in running]
        return states == ["running"] * 2 and have_started and len(dead_letters) == 2

    await runtime.remind(clerk("reminded"), Task("reminder", "raise"), name="retrying")
    await runtime.remind(clerk("reminded"), UnknownPayload("Task", "application/json", b'{"name": 5}'), name="dead")
    ended = [await submit("succeeded"), await submit("failed", "raise"), await submit("dead", "unserializable")]
    await asyncio.gather(*(job.result() for job in ended), return_exceptions=True)
    await (await submit("cancelled", in_s=WEEK_S)).cancel()
    await submit("delayed", in_s=WEEK_S)
    await submit("retrying", "flaky", retry=Retry(attempts=1000, on=ConnectionError, backoff_s=0.2, max_backoff_s=0.2))
    running = [await submit("running", "hang", key="queue"), await submit("parent", "hang")]
    await submit("second", key="queue", sender=BOSS)
    await submit("third", key="queue")
    while not await is_under_way():  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    await runtime.job(clerk("child"), "parent/child").result()


async def begin_conversations(runtime, poet):
    assistant = agentchat.RemoteAgent(runtime, "assistant", conversation="ann")
    await assistant.with_turn_id("t-1").run(task="one")
    await (await assistant.submit("two", turn_id="t-2")).result()
    if poet is not None:
        await poet.with_turn_id("t-1").run("one")
        await (await poet.submit("two", turn_id="t-2")).result()


async def begin(scene):
    dead_events = []
    first = scene.runtime(on_dead_letter=dead_events.append)
    await host_clerks(first, repaired=False)
    async with first:
        await begin_events(first, dead_events)

    dead_letters = []
    runtime = scene.runtime(on_dead_letter=dead_letters.append)
    starts = await host_clerks(runtime, repaired=False, auditors=False)
    await host_assistant(runtime)
    poet = (await host_poet(runtime))[1] if HAS_AGENT_FRAMEWORK else None
    await runtime.start()
    await runtime.agent_load_state(clerk("typed"), TYPED)
    await runtime.agent_load_state(clerk("chunked"), CHUNKED)
    for number in range(3):
        await runtime.publish_message(Task(f"waiting-{number}"), TopicId("audit", "waiting"), durable=True)
    await runtime.send_message(Task("announce"), clerk("announcer"))
    await begin_conversations(runtime, poet)
    await begin_jobs(runtime, starts, dead_letters)


async def check_states(runtime):
    assert repr(await runtime.agent_save_state(clerk("typed"))) == repr(TYPED)
    assert await runtime.agent_save_state(clerk("chunked")) == CHUNKED


async def check_finished_jobs(runtime, starts):
    repeated = await runtime.submit(Task("succeeded"), clerk("succeeded"), job_id="succeeded")
    assert (await repeated.result(), starts["succeeded"]) == (receipt("succeeded"), 0)
    status = await repeated.status()
    assert 0 < (status.finished - status.submitted).total_seconds() < 60
    with pytest.raises(JobConflictError):
        await runtime.submit(Task("another"), clerk("succeeded"), job_id="succeeded")
    for name, error in {"failed": RefusedError, "cancelled": JobCancelledError, "dead": JobFailedError}.items():
        job = runtime.job(clerk(name), name)
        with pytest.raises(error) as caught:
            await job.result()
        assert name != "failed" or caught.value.args == ("no", 7)
        await job.retry()
        assert await job.result() == receipt(name)
        assert await tasks_done(runtime, clerk(name), 1) == [name]


async def check_unfinished_jobs(runtime, starts, now):
    delayed = await runtime.job(clerk("delayed"), "delayed").status()
    assert (delayed.state, (delayed.due - now).days) == ("queued", 6)
    for key, name in [("queue", "running"), ("queue", "third"), ("retrying", "retrying"), ("parent", "parent")]:
        assert await runtime.job(clerk(key), name).result() == receipt(name)
    assert await tasks_done(runtime, clerk("queue"), 3) == ["running", f"second for {BOSS}", "third"]
    assert await tasks_done(runtime, clerk("retrying"), 1) == ["retrying"]
    assert await tasks_done(runtime, clerk("reminded"), 1) == ["reminder"]
    assert (starts["retrying"], starts["parent"], starts["child"]) == (2, 1, 0)


async def check_events(runtime):
    assert await tasks_done(runtime, AgentId("auditor", "waiting"), 3) == [f"waiting-{n}" for n in range(3)]
    assert await tasks_done(runtime, AgentId("auditor", "outbox"), 1) == ["outbox for clerk/announcer"]
    assert (await tasks_done(runtime, AgentId("auditor", "dead"), 1)) == ["refused"]
    for name, message_id in [("handled", "e-1"), ("later", "e-3")]:
        await runtime.publish_message(Task(name), TopicId("audit", "receipt"), message_id=message_id, durable=True)
    assert await tasks_done(runtime, AgentId("auditor", "receipt"), 2) == ["handled", "later"]


async def check_agentchat(runtime):
    await host_assistant(runtime)
    assistant = agentchat.RemoteAgent(runtime, "assistant", conversation="ann")
    assert (await assistant.with_turn_id("t-1").run(task="one")).messages[-1].content == "one"
    assert (await (await assistant.submit("two", turn_id="t-2")).result()).chat_message.content == "one two"
    assert (await assistant.run(task="three")).messages[-1].content == "one two three"


async def check_agent_framework(runtime):
    model, poet = await host_poet(runtime)
    assert (await poet.with_turn_id("t-1").run("one")).text == "roses"
    assert (await (await poet.submit("two", turn_id="t-2")).result()).text == "violets"
    await poet.run("three")
    [(messages, _)] = model.asked
    assert [message.text for message in messages] == ["one", "roses", "two", "violets", "three"]


async def check_listings_and_retry_event(scene):
    jobs, letters = await asyncio.gather(
        scene.document("jobs", "list", "clerk/"), scene.document("dead-letters", "list")
    )
    states = {job["id"]: job["state"] for job in jobs["jobs"]}
    assert states.pop("retrying") in {"queued", "running"}
    assert states == {
        **{name: name for name in ("succeeded", "failed", "cancelled", "running")},
        **dict.fromkeys(("delayed", "second", "third"), "queued"),
        "dead": "failed",
        "parent": "running",
        "parent/child": "succeeded",
    }
    dead = sorted((letter["kind"], letter["agent"], letter["id"]) for letter in letters["dead_letters"])
    assert [one[:2] for one in dead] == [
        ("event", "auditor/dead"),
        ("job", "clerk/dead"),
        ("reminder", "clerk/reminded"),
    ]
    await scene.command("dead-letters", "retry", *dead[0][1:])


async def finish(scene):
    await check_listings_and_retry_event(scene)
    runtime = scene.runtime(exceptions=[RefusedError])
    starts = await host_clerks(runtime)
    await runtime.start()
    await check_states(runtime)
    await check_finished_jobs(runtime, starts)
    await check_agentchat(runtime)
    if HAS_AGENT_FRAMEWORK:
        await check_agent_framework(runtime)
    await check_unfinished_jobs(runtime, starts, scene.now())
    await check_events(runtime)
