"""Whom a handler works for, and who may end its waits."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, type_subscription

from tests.support.clusters import eventually, within
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, Soloist, calls, reach, script
from zmqagents import (
    AlreadyDecidedError,
    JobNotFoundError,
    NotApproverError,
    Retry,
    User,
    current_user,
    wait_for_job,
    wait_for_signal,
)
from zmqagents.runtime.durable.core.message import DAY_MS, RetryPolicy
from zmqagents.runtime.durable.jobs.server import DECIDE, LIST_APPROVALS, InboxRequest
from zmqagents.runtime.durable.retention import purge
from zmqagents.runtime.durable.store.approvals import Answer, read_listed
from zmqagents.runtime.runtime import internals_of
from zmqagents.runtime.schema import OWNED

ANN, BOB, CAROL = (User(name, {"managers"}) for name in ("ann", "bob", "carol"))
DAVE = User("dave", {"interns"})


async def inbox(runtime, user=BOB, after="", limit=50):
    page = await (await internals_of(runtime).jobs()).ask_any_store(LIST_APPROVALS, InboxRequest(user, after, limit))
    return page.requests


async def decide(runtime, request, value, user=BOB):
    client = await internals_of(runtime).jobs()
    answer = Answer(request.approval.id, user, value, client.codec.encode(value), RetryPolicy(), DAY_MS)
    await client.ask_any_store(DECIDE, answer)


async def waiting(runtime, message, agent=ACTOR, **options):
    job = await runtime.submit(message, agent, user=ANN, **options)
    await reach(job, "waiting")
    return job


@script
async def who(actor):
    return str(current_user())


@script
async def claim(actor):
    return await wait_for_signal("approval", approvers="managers"), str(current_user())


@script
async def later_claim(actor):
    await wait_for_signal("go")
    return await wait_for_signal("approval", approvers="managers"), str(current_user())


# -- identity ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("arguments", "error"), [(("",), ValueError), ((7,), TypeError), (("a", "bosses"), TypeError)])
def test_user_needs_an_id_and_a_collection_of_groups(arguments, error):
    with pytest.raises(error):
        User(*arguments)


async def test_user_lasts_through_retries_waits_a_crash_children_and_remote_calls(start_host, kill):
    @script
    async def everywhere(actor):
        if calls[everywhere] == 1:
            raise ConnectionError
        await wait_for_signal("go")
        child = await actor.runtime.submit(who, SOLOIST, job_id="child")
        return current_user() == ANN, await wait_for_job(child), await actor.send_message(who, SOLOIST)

    first, other = await start_host(Actor), await start_host(Soloist)
    await other.wait_for_agents("actor")
    job = await waiting(other, everywhere, retry=Retry(backoff_s=0))
    kill(first)
    await start_host(Actor)
    await job.signal("go", user=BOB)
    assert await within(job.result()) == repr((True, "'ann'", "'ann'"))


async def test_concurrent_callers_keep_their_own_users(host, start_host):
    users = ["ann", None, "bob", None]
    for caller in (host, await start_host(Soloist)):
        responses = await asyncio.gather(*(caller.send_message(who, ACTOR, user=user) for user in users))
        assert responses == [repr(str(user)) for user in users]


async def test_user_reaches_no_factory_event_reminder_or_task_that_outlives_its_handler(host):
    seen = {}
    has_ended = asyncio.Event()

    @type_subscription("news")
    class Listener(RoutedAgent):
        def __init__(self):
            super().__init__("")
            seen["factory"] = current_user()

        @event
        async def on_news(self, message: str, ctx: MessageContext) -> None:
            seen["event"] = current_user()

    async def linger():
        await has_ended.wait()
        seen["task"] = current_user()

    @script
    async def reminded(actor):
        seen["reminder"] = current_user()

    @script
    async def busy(actor):
        actor.task = asyncio.create_task(linger())
        await actor.runtime.get(AgentId("listener", "1"), lazy=False)
        await actor.publish_message("hello", TopicId("news", "2"))
        await actor.runtime.remind(SOLOIST, reminded, in_s=0)
        await eventually(lambda: {"event", "reminder"} <= seen.keys())

    await Listener.register(host, "listener", Listener)
    await within(host.send_message(busy, ACTOR, user=ANN))
    has_ended.set()
    await eventually(lambda: "task" in seen)
    assert seen == dict.fromkeys(["factory", "event", "reminder", "task"])


# -- approvers -----------------------------------------------------------------------------------------------------


async def test_request_that_is_decided_while_the_inbox_is_read_is_not_listed(host, monkeypatch):
    async def decide_and_read(*arguments):
        monkeypatch.setattr(reader, read_listed)
        await decide(host, request, True)
        return await read_listed(*arguments)

    await waiting(host, claim)
    [request] = await inbox(host)
    monkeypatch.setattr(reader := f"{read_listed.__module__}.read_listed", decide_and_read)
    assert await inbox(host) == []


async def test_only_a_member_other_than_the_requester_ends_the_wait(host):
    job = await waiting(host, later_claim)
    for user in (ANN, DAVE, None):
        await job.signal("approval", "early", user=user)
    await job.signal("go")
    await reach(job, "waiting")
    for user in (ANN, DAVE, None, "bob"):
        with pytest.raises(NotApproverError):
            await job.signal("approval", "late", user=user)
    assert await inbox(host, ANN) == await inbox(host, DAVE) == []
    [request] = await inbox(host)
    assert (request.content.text, request.content.arguments) == ("approval", later_claim)
    with pytest.raises(NotApproverError):
        await decide(host, request, True, ANN)
    with pytest.raises(JobNotFoundError):
        await decide(host, request, True, DAVE)
    await job.signal("approval", "yes", user=BOB)
    assert await within(job.result()) == repr(("yes", "ann"))
    assert await inbox(host) == []


async def test_early_signal_of_an_approver_counts(host, data):
    job = await waiting(host, later_claim)
    await job.signal("approval", True, user=BOB)
    await job.signal("go")
    assert await within(job.result()) == repr((True, "ann"))
    assert not [key for key in data.records if key.startswith("approval/")]


async def test_approvers_who_race_get_one_decision_that_covers_one_wait(host, start_host):
    @script
    async def twice(actor):
        return [await wait_for_signal("approval", approvers="managers", arguments=euros) for euros in (1, 2)]

    other = await start_host(Soloist)
    job = await waiting(host, twice)
    [first] = await inbox(host)
    racing = decide(host, first, "bob", BOB), decide(other, first, "carol", CAROL)
    outcomes = await asyncio.gather(*racing, return_exceptions=True)
    assert {type(one) for one in outcomes} == {type(None), AlreadyDecidedError}
    winner = (BOB, CAROL)[outcomes.index(None)]
    await decide(host, first, winner.id, winner)  # a repeat is harmless
    await eventually(lambda: calls[twice] == 2)
    await reach(job, "waiting")
    [second] = await inbox(host)
    assert second.content.arguments == 2
    await decide(host, second, "second")
    assert await within(job.result()) == repr([winner.id, "second"])


async def test_automatic_retry_keeps_a_decision_and_a_manual_one_voids_it(host):
    @script
    async def unlucky(actor):
        answer = await wait_for_signal("approval", approvers="managers")
        calls[answer] += 1
        if answer == "first":
            raise ConnectionError
        return answer

    job = await waiting(host, unlucky, retry=Retry(attempts=2, backoff_s=0))
    [first] = await inbox(host)
    await decide(host, first, "first")
    await reach(job, "failed")
    assert calls["first"] == 2
    await job.retry()
    await reach(job, "waiting")
    [second] = await inbox(host)
    with pytest.raises(JobNotFoundError):
        await decide(host, first, "first")
    await decide(host, second, "second")
    assert await within(job.result()) == "'second'"


async def test_decision_does_not_cover_arguments_that_a_replay_has_changed(host):
    @script
    async def fickle(actor):
        return await wait_for_signal("approval", approvers="managers", arguments=min(calls[fickle], 2))

    job = await waiting(host, fickle)
    await decide(host, (await inbox(host))[0], "one")
    await eventually(lambda: calls[fickle] == 2)
    await reach(job, "waiting")
    [request] = await inbox(host)
    await decide(host, request, request.content.arguments)
    assert await within(job.result()) == "2"


async def test_request_leaves_the_inbox_and_the_store_however_its_wait_ends(host, data):
    @script
    async def impatient(actor):
        with pytest.raises(TimeoutError):
            await wait_for_signal("approval", 0.05, approvers="managers")

    @script
    async def distracted(actor):
        asking = asyncio.ensure_future(wait_for_signal("approval", approvers="managers"))
        await wait_for_signal("go")
        asking.cancel()
        await wait_for_signal("end")

    job = await host.submit(impatient, ACTOR, user=ANN)
    await within(job.result())
    job = await waiting(host, distracted)
    assert len(await inbox(host)) == 1
    await job.signal("go")
    await eventually(lambda: not [key for key in data.records if key.startswith("approval/")])

    job = await waiting(host, claim)
    await job.cancel()
    assert await inbox(host) == []

    job = await waiting(host, claim)
    await job.signal("approval", True, user=BOB)
    await within(job.result())
    await internals_of(host).records().delete([job._record_key])  # as its expiry does
    await purge(internals_of(host).records().store, OWNED, internals_of(host).records().clock.now_ms() + 2 * DAY_MS)
    assert not [key for key in data.records if key.startswith("approval/")]


async def test_inbox_pages_through_all_groups_of_its_user_and_reads_no_other(host, monkeypatch):
    @script
    async def grouped(actor):
        await wait_for_signal("approval", approvers=actor.id.key.partition(" ")[0])

    keys = [f"{group} {number}" for number in range(4) for group in ("a", "b", "c")]
    await asyncio.gather(*(waiting(host, grouped, AgentId("actor", key)) for key in keys))
    store, read = internals_of(host).records().store, []
    queued_records = store.queued_records

    async def counted(queue, after, limit):
        read.extend(found := await queued_records(queue, after, limit))
        return found

    monkeypatch.setattr(store, "queued_records", counted)
    listed = []
    while page := await inbox(host, User("eve", {"a", "b"}), listed[-1].approval.id if listed else "", 3):
        listed += page
    assert sorted(one.approval.guard.agent for one in listed) == sorted(f"actor/{key}" for key in keys if key < "c")
    assert not [record for record in read if record.key.startswith("approval/wait/actor/c")]
