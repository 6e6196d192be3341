"""What the next message does to a turn that has finished a tool and then failed."""

import pytest
from pydantic_ai.exceptions import ModelHTTPError

from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.test_late_answers import expire
from tests.integration.http import clerks
from tests.integration.http.clerks import CLERKS
from tests.integration.http.stories import facts_in
from tests.support.clusters import eventually, within
from tests.support.timeouts import NEVER_S
from zmqagents import ConfigError, JobCancelledError, ReplaceRefusedError, Retry, is_replaying
from zmqagents.conversations import Conversation, host
from zmqagents.conversations.hosting.snapshot import ConversationSnapshot
from zmqagents.errors import StateError, StateStoreError, UnsupportedError
from zmqagents.pydantic_ai import PydanticAIAdapter
from zmqagents.runtime.durable.attempt.handler import AttemptHandler

pytestmark = pytest.mark.integration

WHOLE = ["<m1", "Receipt-mail", "This turn has failed.", "<m2"]
SHORT = ["<m1", "mail (1 call)", "<m2"]


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


@pytest.fixture
def open_chat(there):
    async def host_clerk(agent=None, **options):
        await host(there, agent or clerks.pydantic_ai(), name="clerk", **options)
        return Conversation(there, "clerk", "ann")

    return host_clerk


@pytest.fixture
def outage(monkeypatch):
    """While the list has an exception, the provider raises that for every request."""
    is_down, respond = [], clerks.respond

    async def respond_unless_down(messages):
        if is_down:
            Log().add("refused")
            raise is_down[0]
        return await respond(messages)

    monkeypatch.setattr(clerks, "respond", respond_unless_down)
    return is_down


async def fail(chat, text="<m1 mail fail>", turn_id="m1", **options):
    turn = await chat.submit(text, turn_id=turn_id, **options)
    with pytest.raises(Exception, match=r"provider|window|limit"):
        await within(turn.result())
    return turn


async def time_out(chat):
    """The attempt's time begins to run only once its tool has finished, however slow the machine is."""
    timers = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AttemptHandler, "_time_out_in", lambda *arguments: timers.append(arguments))
        turn = await chat.submit("<m1 mail hold>", turn_id="m1", attempt_timeout_s=0.05)
        await eventually(lambda: "holding" in Log(Log.folder / "ann").lines())
    AttemptHandler._time_out_in(*timers.pop())
    with pytest.raises(TimeoutError, match="cancelled after"):
        await within(turn.result())


async def say(chat, text, **options):
    return (await within((await chat.submit(text, **options)).result())).text


def last_prompt(log):
    prompt = [line for line in log.lines() if line.startswith("prompt ")][-1]
    return facts_in(prompt, r"\w+ \(1 call\)|This turn has failed\.")


async def flags(chat):
    return [(entry.stopped, entry.failed) for entry in await chat.history() if entry.role == "assistant"]


async def test_host_that_keeps_no_failed_turn_rolls_it_back(open_chat, log):
    chat = await open_chat(keep_failed=False)
    await fail(chat)
    await say(chat, "<m2>")
    assert last_prompt(log) == ["<m2"]


async def test_turn_without_a_finished_tool_is_dropped(open_chat, log):
    chat = await open_chat()
    await fail(chat, "<m1 fail>")
    await say(chat, "<m2>")
    assert (last_prompt(log), await flags(chat)) == (["<m2"], [(False, False)])


@pytest.mark.parametrize("is_call", [False, True])
async def test_another_host_keeps_the_turn_and_a_resend_is_refused(cluster, there, store, open_chat, log, is_call):
    await fail(await open_chat())
    await there.close()
    successor = await cluster.host(state=store)
    await host(successor, clerks.pydantic_ai(), name="clerk")
    chat = Conversation(successor, "clerk", "ann")
    await (within(anext(chat.stream("<m2 mail>"))) if is_call else say(chat, "<m2 mail>"))
    assert last_prompt(log) == WHOLE
    assert (await flags(chat))[0] == (True, True)
    with pytest.raises(JobCancelledError, match="has failed, and was kept"):
        await within(chat.send("<m1 mail fail>", turn_id="m1"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "framework", [pytest.param(name, marks=() if name == "agentchat" else pytest.mark.soak) for name in CLERKS]
)
async def test_kills_before_and_after_the_keeping_repeat_no_tool(cluster, launch, store, log, tmp_path, framework):
    caller = await cluster.host()
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    settings = {"framework": framework, "logs": str(tmp_path), "options": {}}

    async def replace_worker(killed=None):
        if killed is not None:
            await killed.end()  # by SIGKILL
        worker = await launch("clerk_host", runtime={**place, "state": store}, **settings)
        await worker.ask("host")
        await within(caller.wait_for_agents("clerk"))
        return worker

    worker = await replace_worker()
    chat = Conversation(caller, "clerk", "ann")
    await fail(chat)
    worker = await replace_worker(worker)
    turn = await chat.submit("<m2 mail hold>")
    await eventually(lambda: "holding" in log.lines())
    log.add("repaired")
    await replace_worker(worker)
    assert (await within(turn.result())).text == "Answer-m2"
    assert (log.lines().count("did mail"), last_prompt(log)) == (1, WHOLE)


async def test_message_that_was_queued_behind_the_failure_keeps_it(open_chat, log):
    chat = await open_chat()
    first = await chat.submit("<m1 mail fail>", retry=Retry(attempts=2, backoff_s=0.1))
    await say(chat, "<m2 mail>")
    assert ((await first.status()).attempts, last_prompt(log)) == (2, WHOLE)


async def test_message_that_is_stopped_in_the_queue_keeps_the_failed_one_too(open_chat, log):
    chat = await open_chat()
    first = await within(awaiting_retry(chat, "<m1 mail fail>", backoff_s=1))
    await (await chat.submit("<m3>")).cancel(keep=True)
    await say(chat, "<m2 mail>")
    assert ((await first.status()).state, last_prompt(log)) == ("failed", [*WHOLE[:-1], "<m3", "<m2"])


async def test_retry_continues_the_turn_instead_of_keeping_it(open_chat, log):
    chat = await open_chat()
    turn = await fail(chat)
    log.add("repaired")
    await turn.retry()
    assert (await within(turn.result())).text == "Answer-m1"
    assert (log.lines().count("did mail"), await flags(chat)) == (1, [(False, False)])


async def test_attempt_that_times_out_is_kept(open_chat, log):
    chat = await open_chat()
    await time_out(chat)
    await say(chat, "<m2 mail>")
    assert log.lines().count("did mail") == 1


@pytest.mark.parametrize(
    ("end_turn", "refusal"), [(time_out, StateStoreError("the store is down")), (fail, StateError("too large"))]
)
async def test_log_names_a_failed_turn_whose_note_is_lost(open_chat, caplog, monkeypatch, end_turn, refusal):
    chat, commit = await open_chat(), ConversationSnapshot.commit

    async def refuse_notes(snapshot, state, transcript):
        if transcript.failure is not None:
            raise refusal
        await commit(snapshot, state, transcript)

    monkeypatch.setattr(ConversationSnapshot, "commit", refuse_notes)
    await end_turn(chat)
    [warning] = [message for message in caplog.messages if "could not store that turn 'm1' has failed" in message]
    assert warning.endswith(str(refusal))


async def awaiting_retry(chat, text, backoff_s=NEVER_S):
    turn = await chat.submit(text, retry=Retry(attempts=2, backoff_s=backoff_s, max_backoff_s=NEVER_S))
    await anext(item async for item in turn.parts(with_status=True) if getattr(item, "last_error", None))
    return turn


@pytest.mark.parametrize(("keep", "remembered"), [(None, ["<m1", "Receipt-mail", "<m2"]), (False, ["<m2"])])
async def test_turn_that_is_cancelled_before_its_retry_is_kept_by_default(open_chat, log, keep, remembered):
    chat = await open_chat()
    assert await (await within(awaiting_retry(chat, "<m1 mail fail>"))).cancel(keep=keep)
    await say(chat, "<m2>")
    assert last_prompt(log) == remembered


async def test_oversized_result_that_is_stopped_before_its_retry_does_not_end_the_chat(open_chat):
    chat = await open_chat()
    await (await within(awaiting_retry(chat, "<m1 export>"))).cancel(keep=True)
    assert await say(chat, "<m2>") == "Answer-m2"
    assert (await flags(chat))[0] == (True, False)


async def test_force_discards_the_turn_even_if_the_replacing_one_fails(open_chat, log):
    chat = await open_chat()
    await fail(chat)
    await fail(chat, "<m2 fail>", "m2", replaces="m1", force=True)
    await say(chat, "<m3>")
    assert last_prompt(log) == ["<m3"]


async def test_replacing_the_turn_before_the_failed_one_needs_force(open_chat):
    chat = await open_chat()
    await say(chat, "<m0>", turn_id="m0")
    await fail(chat)
    with pytest.raises(ReplaceRefusedError, match="'m1'"):
        await within(chat.send("<m2>", replaces="m0"))


async def test_keeping_calls_options_as_a_replay_and_runs_no_tool(open_chat, log):
    calls = []
    chat = await open_chat(options=lambda turn: calls.append((turn.identity.id, is_replaying())) or {})
    await fail(chat)
    await say(chat, "<m2>", turn_id="m2")
    assert calls == [("m1", False), ("m1", True), ("m2", False)]
    assert log.lines().count("did mail") == 1


class RefusingAdapter(PydanticAIAdapter):
    """As the adapter of Agent Framework does if ``options`` make the provider store the history."""

    async def stopped(self, turn):
        raise UnsupportedError("this conversation's agent can't keep a turn")


async def test_failed_answer_can_be_dismissed_although_its_adapter_refuses_to_keep_it(open_chat, log):
    chat = await open_chat(adapter=RefusingAdapter)
    [request] = (await within(chat.send("<m1 refund fail>"))).requests
    with pytest.raises(ConnectionError):
        await within((await chat.answer({request.id: True})).result())
    assert await chat.dismiss()
    await say(chat, "<m2 refund>")
    assert last_prompt(log) == ["refund (1 call)", "<m1", "<m2"]


async def test_option_must_be_a_bool(open_chat):
    with pytest.raises(ConfigError, match="keep_failed='yes'"):
        await open_chat(keep_failed="yes")


# -- the short form ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("framework", CLERKS)
async def test_short_form_is_kept_once_the_job_has_expired(there, open_chat, log, framework):
    chat = await open_chat(CLERKS[framework]())
    await expire(there, await fail(chat, turn_id="failed"))
    await say(chat, "<m2 mail>")
    assert last_prompt(log) == SHORT
    assert [message.result for message in (await chat.history())[1].messages] == ["Receipt-mail"]


async def test_message_that_is_submitted_again_after_its_job_has_expired_repeats_no_tool(there, open_chat, log):
    chat = await open_chat()
    await expire(there, await fail(chat, turn_id="failed"))
    with pytest.raises(JobCancelledError, match="was kept"):
        await say(chat, "<m1 mail fail>", turn_id="failed")
    await say(chat, "<m2 mail>")
    assert last_prompt(log) == SHORT


async def test_short_form_is_kept_if_the_replay_raises(open_chat, log):
    def options(turn):
        if turn.identity.id == "m1" and "did mail" in log.lines():
            raise KeyError("a deploy has changed the context")
        return {}

    chat = await open_chat(options=options)
    await fail(chat)
    await say(chat, "<m2 mail>")
    assert last_prompt(log) == SHORT


async def test_short_form_is_kept_if_the_results_do_not_fit_into_the_state(cluster, store, log, monkeypatch):
    monkeypatch.setattr(clerks, "WINDOW_CHARS", 10_000_000)
    runtime = await cluster.host(state=store, max_message_bytes=1 << 20)
    await host(runtime, clerks.pydantic_ai(), name="clerk")
    chat = Conversation(runtime, "clerk", "ann")
    for _ in range(4):
        await say(chat, "<m0> " + "x " * 90_000)
    await fail(chat, "<m1 export fail>")
    await say(chat, "<m2 export>")
    assert last_prompt(log) == ["<m0", "<m1", "export (1 call)", "<m2"]


@pytest.mark.slow
@pytest.mark.parametrize("framework", CLERKS)
async def test_whole_form_returns_if_the_short_one_fails_too(open_chat, log, outage, framework):
    chat = await open_chat(CLERKS[framework]())
    await fail(chat)
    outage.append(RuntimeError("the provider is down"))
    turn = await fail(chat, "<m2 mail>", "m2")
    assert log.lines().count("refused") == 2
    outage.clear()
    await turn.retry()
    await within(turn.result())
    assert (last_prompt(log), (await turn.status()).warnings) == (WHOLE, ())


@pytest.mark.parametrize("error", [RuntimeError("the provider is down"), ModelHTTPError(429, "the provider's model")])
async def test_outage_that_outlasts_all_attempts_and_two_messages_loses_no_result(open_chat, log, outage, error):
    chat = await open_chat()
    await fail(chat)
    outage.append(error)
    for turn_id in ("m3", "m4"):
        await fail(chat, "<m3>", turn_id, retry=Retry(attempts=3, backoff_s=0.01))
    outage.clear()
    await say(chat, "<m2 mail>")
    assert last_prompt(log) == WHOLE


@pytest.mark.parametrize(
    "error", [ConnectionError("the provider is down"), ModelHTTPError(503, "the provider's model")]
)
async def test_first_message_that_meets_an_outage_does_not_try_the_short_form(open_chat, log, outage, error):
    chat = await open_chat()
    await fail(chat)
    outage.append(error)
    await fail(chat, "<m2>", "m2")
    assert log.lines().count("refused") == 1


async def test_outage_after_the_provider_has_accepted_the_kept_turn_is_not_held_against_it(open_chat, log, outage):
    chat = await open_chat()
    await (await fail(chat)).cancel(keep=True)
    await fail(chat, "<m3 charge fail>", "m3")
    outage.append(ConnectionError("the provider is down"))
    await fail(chat, "<m2>", "m2")
    assert log.lines().count("refused") == 1


@pytest.mark.slow
async def test_outage_behind_a_graphs_earlier_node_loses_no_result(open_chat, log, outage):
    chat = await open_chat(graph_with_a_node_before_its_model())
    await fail(chat)
    outage.append(ConnectionError("the provider is down"))
    for turn_id in ("m3", "m4"):
        await fail(chat, "<m3>", turn_id)
    outage.clear()
    await say(chat, "<m2 mail>")
    assert last_prompt(log) == WHOLE


@pytest.mark.parametrize(("is_graph", "failures"), [(False, 1), pytest.param(True, 3, marks=pytest.mark.slow)])
async def test_long_prompt_that_is_refused_with_a_429_does_not_end_the_chat(open_chat, monkeypatch, is_graph, failures):
    async def refuse_as_too_many_tokens(messages, respond=clerks.respond):
        if len(repr(messages)) > clerks.WINDOW_CHARS:
            raise ModelHTTPError(429, "the provider's model")
        return await respond(messages)

    monkeypatch.setattr(clerks, "respond", refuse_as_too_many_tokens)
    chat = await open_chat(graph_with_a_node_before_its_model() if is_graph else None)
    await fail(chat, "<m1 export>")
    for number in range(failures):
        await fail(chat, "<m2>", f"again-{number}")
    assert await say(chat, "<m3>") == "Answer-m3"


async def test_retry_of_a_second_run_continues_on_the_short_form(open_chat, log):
    chat = await open_chat()
    await fail(chat, "<m1 export>")
    turn = await fail(chat, "<m2 mail fail>", "m2")
    log.add("repaired")
    await turn.retry()
    assert (await within(turn.result())).text == "Answer-m2"
    assert (log.lines().count("did mail"), (await turn.status()).warnings) == (1, ())


async def test_call_gets_a_second_run_too(open_chat):
    chat = await open_chat()
    await fail(chat, "<m1 export>")
    assert [part async for part in chat.stream("<m2>")][-1].text == "Answer-m2"


def graph_with_a_node_before_its_model():
    from langgraph.graph import START, MessagesState, StateGraph

    graph = StateGraph(MessagesState).add_node("audit", lambda _: Log().add("audited"))
    return graph.add_node("clerk", clerks.langgraph()).add_edge(START, "audit").add_edge("audit", "clerk").compile()


@pytest.mark.slow
async def test_message_that_fails_after_a_step_runs_once_and_the_following_gets_the_short_form(open_chat, log):
    chat = await open_chat(graph_with_a_node_before_its_model())
    await fail(chat, "<m1 export>")
    await fail(chat, "<m2>", "m2", retry=Retry(attempts=2, backoff_s=0.01))
    assert await say(chat, "<m3 export>") == "Answer-m3"
    assert (log.lines().count("audited"), log.lines().count("did export")) == (3, 1)


@pytest.mark.slow
async def test_graph_that_calls_a_tool_before_its_model_loses_only_one_message(open_chat, log):
    from langchain_core.tools import tool
    from langgraph.graph import START, MessagesState, StateGraph

    async def look_up(_):
        await tool(clerks.mail).ainvoke({})

    graph = StateGraph(MessagesState).add_node(look_up).add_node("clerk", clerks.langgraph())
    chat = await open_chat(graph.add_edge(START, "look_up").add_edge("look_up", "clerk").compile())
    await fail(chat, "<m1 export>")
    await fail(chat, "<m2>", "m2")
    assert await say(chat, "<m3 export>") == "Answer-m3"
    assert (log.lines().count("did export"), await flags(chat)) == (1, [(True, True), (True, True), (False, False)])


@pytest.mark.parametrize("framework", ["pydantic_ai", pytest.param("langgraph", marks=pytest.mark.slow)])
async def test_two_failures_in_a_row_are_kept_whole(open_chat, log, monkeypatch, framework):
    monkeypatch.setattr(clerks, "WINDOW_CHARS", 10_000_000)
    chat = await open_chat(CLERKS[framework]())
    await fail(chat)
    await fail(chat, "<m3 export fail>", "m3")
    await say(chat, "<m2>")
    assert last_prompt(log) == [*WHOLE[:-1], "<m3", "Receipt-export", "<m2"]


async def test_message_that_is_stopped_at_once_does_not_bury_an_oversized_result(open_chat, log):
    chat = await open_chat()
    await within(awaiting_retry(chat, "<m1 export>", backoff_s=1))
    await (await chat.submit("<m2>")).cancel(keep=True)
    assert await say(chat, "<m3>") == "Answer-m3"
    assert last_prompt(log) == ["<m1", "<m2", "export (1 call)", "<m3"]


@pytest.mark.slow
async def test_graph_that_reaches_its_recursion_limit_is_kept(open_chat, log):
    limits = iter([3])
    chat = await open_chat(clerks.langgraph(), options=lambda _: {"config": {"recursion_limit": next(limits, 25)}})
    await fail(chat, "<m1 mail>")
    assert log.lines()[-1] == "did mail"
    await say(chat, "<m2 mail>")
    assert last_prompt(log) == WHOLE


async def test_short_form_does_not_name_a_declined_tool(open_chat, log):
    chat = await open_chat()
    [request] = (await within((await chat.submit("<m1 refund export>")).result())).requests
    with pytest.raises(ValueError, match="window"):
        await within((await chat.answer({request.id: False})).result())
    await chat.dismiss()
    await say(chat, "<m2>")
    assert last_prompt(log) == ["<m1", "export (1 call)", "<m2"]


@pytest.mark.parametrize("earlier", [[], ["<m0>"]])
async def test_graph_keeps_only_a_note_of_a_turn_that_would_undo_a_later_one(open_chat, log, earlier):
    chat = await open_chat(clerks.langgraph(), keep_failed=False)
    for text in earlier:
        await say(chat, text)
    failed = await fail(chat)
    await say(chat, "<m2>")
    assert await failed.cancel(keep=True)
    await say(chat, "<m3>")
    assert last_prompt(log) == [*(text[:3] for text in earlier), "<m2", "<m1", "<m3"]
    assert "These tools had finished" in log.lines()[-1]
