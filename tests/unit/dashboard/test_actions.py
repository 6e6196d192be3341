"""The dashboard's actions over HTTP: which version they apply to, what they report, and what approvers see."""

from contextlib import suppress

import pytest
from msgspec.structs import replace

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.support.internals import limit_scheduler
from tests.unit.dashboard import test_server as served
from tests.unit.dashboard.test_server import OWN, listed
from tests.unit.runtime.durable.steps.scripts import ACTOR, reach, script
from zmqagents import step, wait_for_signal
from zmqagents.conversations import Conversation, ask
from zmqagents.conversations import host as host_conversations
from zmqagents.runtime.administration.actions import Operator
from zmqagents.runtime.durable.store.approvals import outcome_of
from zmqagents.runtime.inspection import stored

url, host, log, connect = served.url, served.host, served.log, served.connect

SIGNAL = {"action": "signal", "name": "go", "value": "1", "signal_id": "1"}
CANCEL = {"action": "change", "change": "cancel"}


@pytest.fixture(autouse=True)
def _quick_hosts(monkeypatch):
    limit_scheduler(monkeypatch, sweep_s=0.05)


@pytest.fixture
async def client(connect):
    async with connect(allow_actions=True) as connected:
        yield connected


@script
async def two_waits(_):
    return await wait_for_signal("first"), await wait_for_signal("go")


@script
async def declined(_):
    await step("charge", int)
    raise LookupError


class Clerk:
    """Asks the managers about a number, and else the conversation's owner."""

    failures = 0

    async def __call__(self, turn):
        text = turn.input.text
        if not text.isdigit():
            return await ask(f"{text}?", arguments=text)
        answer = await ask("Pay?", kind="approval", arguments=int(text), approvers="managers")
        if self.failures:
            self.failures -= 1
            raise LookupError
        return str(answer)


@pytest.fixture
async def clerk(host):
    clerk = Clerk()
    await host_conversations(host, PlainAgent(clerk), name="clerk", adapter=KeepingAdapter)
    return clerk


async def shown_message(client, subject="runs"):
    found = await listed(client, subject)
    [message] = found["listing"]["messages"]
    shown = {name: message[name] for name in ("submitted", "changed")}
    return {"store": found["store"], "agent": message["agent"], "id": message["id"], "shown": shown}


async def shown_request(client):
    while not (found := await listed(client, "approvals"))["listing"]["requests"]:
        pass
    [request] = found["listing"]["requests"]
    target = {"store": found["store"], "agent": request["agent"], "id": request["id"]}
    return {"action": "answer", **target, "shown": {"decided": request["decided"]}, "user": "bob", "value": "true"}


async def act(client, action):
    return await client.post("actions", json=action, headers=OWN)


def after_the_read(monkeypatch, interfere):
    """Let something happen between an action's read of its target and its write."""
    find = Operator.find

    async def found_early(*arguments):
        monkeypatch.setattr(Operator, "find", find)
        message = await find(*arguments)
        await interfere()
        return message

    monkeypatch.setattr(Operator, "find", found_early)


@pytest.mark.parametrize(
    "action",
    [
        {"action": "change", "change": "retry"},
        {"action": "change", "change": "resume"},
        {"action": "redo", "step": "charge", "force": True},
    ],
    ids=["retry", "resume", "redo"],
)
async def test_action_on_a_failed_job_is_refused_once_it_has_failed_again(host, client, monkeypatch, action):
    async def fail_again():
        await job.resume()
        await reach(job, "failed")

    await reach(job := await host.submit(declined, ACTOR), "failed")
    action = action | await shown_message(client)
    after_the_read(monkeypatch, fail_again)
    assert "has changed since it was shown (it is failed now)" in (await act(client, action)).text
    assert (await job.status()).attempts == 2


@pytest.mark.parametrize("action", [CANCEL, CANCEL | {"children": True}, SIGNAL], ids=["cancel", "children", "signal"])
async def test_action_on_an_unfinished_job_is_refused_after_a_retry(host, client, monkeypatch, action):
    async def restart():
        await job.cancel()
        while (await listed(client, "runs"))["listing"]["messages"][0]["cleaning_up"]:
            pass
        await job.retry()
        await reach(job, "waiting")

    await reach(job := await host.submit(two_waits, ACTOR), "waiting")
    stale = action | await shown_message(client)
    after_the_read(monkeypatch, restart)
    assert "has ended and was retried since it was shown" in (await act(client, stale)).text
    assert (await job.status()).state == "waiting"

    fresh = action | await shown_message(client)
    await job.signal("first")
    while (await listed(client, "runs"))["listing"]["messages"][0]["awaited_signals"] != ["go"]:
        pass
    assert (await act(client, fresh)).status_code == 200, "mere progress is no reason to refuse"


async def test_reminder_that_was_set_anew_is_not_cancelled(host, client, monkeypatch):
    await host.remind(ACTOR, declined, name="daily", in_s=600)
    action = CANCEL | {"kind": "reminder"} | await shown_message(client, "schedules")
    after_the_read(monkeypatch, lambda: host.remind(ACTOR, declined, name="daily", in_s=900))
    assert "is not the one that the page has shown" in (await act(client, action)).text
    assert len(await host.reminders(ACTOR)) == 1


async def test_answer_is_refused_once_the_request_has_reopened(host, clerk, client):
    clerk.failures = 1
    chat = Conversation(host, "clerk", "c")
    await chat.send("9000", user="ann")
    stale = await shown_request(client)
    assert (await act(client, stale | {"user": "carol"})).text == "approved by 'carol'"
    fresh = await shown_request(client)
    assert "'carol' has decided the request since it was shown" in (await act(client, stale)).text
    assert (await act(client, fresh)).text == "approved by 'bob'"


async def test_rejection_of_a_turn_is_reported_without_its_reason(host, clerk, client, log):
    chat = Conversation(host, "clerk", "c")
    await chat.send("9000", user="ann")
    action = await shown_request(client)
    assert (await act(client, action | {"value": '"secret"'})).status_code == 409
    assert (
        await act(client, action | {"value": '{"approved": false, "reason": "secret"}'})
    ).text == "rejected by 'bob'"
    while not (found := await listed(client, "runs", state="succeeded"))["listing"]["count"]:
        pass
    query = {"token": "secret", "agent": action["agent"], "job": found["listing"]["messages"][0]["id"]}
    view = await client.get("inspect", params=query)
    assert "rejected by bob" in view.text
    assert "secret" not in view.text + str(log)


def test_answer_to_a_question_is_not_revealed():
    assert [outcome_of(kind, answer=True) for kind in ("question", "signal")] == ["answered", "approved"]


async def test_typed_input_is_refused_in_plain_words(host, client):
    await reach(await host.submit(served.refund, ACTOR), "waiting")
    signal, answer = SIGNAL | await shown_message(client), await shown_request(client)
    for action, refusal in [
        (answer | {"user": ""}, "enter your name"),
        (answer | {"user": "x" * 2_000}, "your name is too long: it can have 1,024 characters"),
        (answer | {"value": " "}, "enter a value as JSON"),
        (signal | {"name": " "}, "enter the signal's name"),
        (signal | {"name": "x" * 300}, "the signal's name is too long"),
        (signal | {"name": "a\tb"}, "the signal's name has an invisible character"),
        (signal | {"message_type": "x" * 2_000}, "the message class is too long"),
        (signal | {"value": "[1,\n,]"}, "with its quotes: check line 2, column 1"),
        (signal | {"value": "9" * 5_000}, "a number that is too long"),
    ]:
        response = await act(client, action)
        assert (response.status_code, refusal in response.text) == (400, True), response.text


@script
async def asking_twice(_):
    with suppress(TimeoutError):
        await wait_for_signal("refund", 0)
    await wait_for_signal("refund", approvers="managers", arguments={"euros": 7.5, "to": "Zoë", 1: [2**70]})


@script
async def asking_about_its_message(_):
    await wait_for_signal("refund", approvers="managers", text="Refund it?")


WORDS = {"Refund it?", "Zoë", "Pay?", "987654321", "salary", "diagnosis"}
FOR_APPROVERS = WORDS - {"salary", "diagnosis"}


@pytest.fixture
async def _requests(host, clerk):
    for message in (asking_twice, f"{asking_about_its_message} salary"):
        await reach(await host.submit(message, ACTOR), "waiting")
    for key, text in (("a", "987654321"), ("b", "diagnosis")):
        await Conversation(host, "clerk", key).send(text)


async def visible_words(client):
    queries = [("summary", {}), *(("list", {"subject": name}) for name in ("approvals", "runs"))]
    queries += [("inspect", {"agent": agent}) for agent in ("actor", "actor/1", "clerk/a", "clerk/b")]
    text = str([(await client.get(path, params={"token": "secret", **query})).text for path, query in queries])
    shown = {word for word in WORDS if word in text}
    found = {word for word in WORDS if (await listed(client, "approvals", text=word))["listing"]["count"]}
    assert found == shown, "a search must reveal no more than the page"
    return shown


@pytest.mark.usefixtures("_requests")
async def test_viewer_sees_of_requests_only_what_the_options_allow(connect):
    for options, words in [({}, set()), ({"allow_actions": True}, FOR_APPROVERS), ({"show_payloads": True}, WORDS)]:
        async with connect(**options) as client:
            assert await visible_words(client) == words


@pytest.mark.usefixtures("_requests")
async def test_arguments_of_jobs_are_hidden_if_the_host_does_not_say_what_they_are(client, monkeypatch):
    summary_of = stored.request_summary_of
    monkeypatch.setattr(
        stored, "request_summary_of", lambda one: replace(summary_of(one), has_explicit_arguments=False)
    )
    assert await visible_words(client) == FOR_APPROVERS - {"Zoë"}
