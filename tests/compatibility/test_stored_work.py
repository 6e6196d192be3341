"""The typed states, jobs, events, dead letters and conversations that a release stored or exported open in full."""

import asyncio
from datetime import datetime, timezone

import pytest
from autogen_core import AgentId, TopicId

from tests.compatibility import office
from tests.compatibility.office import BOSS, RefusedError, Task, clerk, receipt, tasks_done
from tests.compatibility.releases import each_release, run_python
from tests.support.clusters import within
from tests.support.commands import run
from tests.support.databases import RedisServer, running
from zmqagents import JobCancelledError, JobConflictError, JobFailedError
from zmqagents.agentchat import RemoteAgent

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=each_release("0.2.0"))
def package(request, package_of):
    return package_of(request.param)


@pytest.fixture(scope="module")
def stores(package, tmp_path_factory, postgresql_server):
    """URLs of stores that the release has filled."""
    folder = tmp_path_factory.mktemp("stores")
    urls = {name: f"sqlite://{folder}/{name}.db" for name in ("sqlite", "export")}
    with running(RedisServer()) as redis_server:  # the shared one is emptied by each test that uses it
        urls |= {"redis": redis_server.url, "postgresql": postgresql_server.fresh_url()}
        run_python(package, "-c", "from tests.compatibility.office import main; main()", *urls.values())
        yield urls


@pytest.fixture(params=["sqlite", "redis", "postgresql", "export"])
async def url(request, stores, package, tmp_path):
    if request.param != "export":
        return stores[request.param]
    export = run_python(package, "-m", "zmqagents", "state", "export", "--state", stores["export"])
    imported = f"sqlite://{tmp_path}/imported.db"
    await command(imported, "state", "import", "-", text=export)
    return imported


async def command(url, *arguments, text=""):
    done = await run(*arguments, "--state", url, "--json", text=text)
    assert done.status == 0, done.stderr
    return done.document


async def check_states(runtime):
    assert repr(await runtime.agent_save_state(clerk("typed"))) == repr(office.TYPED)
    assert await runtime.agent_save_state(clerk("chunked")) == office.CHUNKED


async def check_finished_jobs(runtime, starts):
    repeated = await runtime.submit(Task("succeeded"), clerk("succeeded"), job_id="succeeded")
    assert (await repeated.result(), starts["succeeded"]) == (receipt("succeeded"), 0)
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


async def check_unfinished_jobs(runtime, starts):
    delayed = await runtime.job(clerk("delayed"), "delayed").status()
    assert (delayed.state, (delayed.due - datetime.now(timezone.utc)).days) == ("queued", 6)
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
    await office.host_assistant(runtime)
    assistant = RemoteAgent(runtime, "assistant", conversation="ann")
    assert (await assistant.with_turn_id("t-1").run(task="one")).messages[-1].content == "one"
    assert (await (await assistant.submit("two", turn_id="t-2")).result()).chat_message.content == "one two"
    assert (await assistant.run(task="three")).messages[-1].content == "one two three"


async def check_agent_framework(runtime):
    model, poet = await office.host_poet(runtime)
    assert (await poet.with_turn_id("t-1").run("one")).text == "roses"
    assert (await (await poet.submit("two", turn_id="t-2")).result()).text == "violets"
    await poet.run("three")
    [(messages, _)] = model.asked
    assert [message.text for message in messages] == ["one", "roses", "two", "violets", "three"]


async def check_listings_and_retry_event(url):
    jobs, letters = await asyncio.gather(command(url, "jobs", "list", "clerk/"), command(url, "dead-letters", "list"))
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
    await command(url, "dead-letters", "retry", *dead[0][1:])


async def test_stored_work_is_listed_and_finished(cluster, url):
    await check_listings_and_retry_event(url)
    runtime = cluster.make(state=url, exceptions=[RefusedError])
    starts = await office.host_clerks(runtime)
    await within(runtime.start())
    await within(check_states(runtime))
    await within(check_finished_jobs(runtime, starts))
    await within(check_agentchat(runtime))
    if office.HAS_AGENT_FRAMEWORK:
        await within(check_agent_framework(runtime))
    await within(check_unfinished_jobs(runtime, starts))
    await within(check_events(runtime))
