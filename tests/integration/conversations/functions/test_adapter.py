"""``FunctionAdapter``, and ``recorded`` in a conversation's turn."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest

from tests.integration.conversations.functions.clerks import Clerk, failing_once
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.conversations.test_late_answers import expire
from tests.support.clusters import eventually, within
from zmqagents import Retry, step
from zmqagents.conversations import (
    Conversation,
    File,
    FunctionAdapter,
    TextDelta,
    TurnResponse,
    Usage,
    ask,
    current_context,
    host,
    recorded,
)

pytestmark = pytest.mark.integration

RETRY = Retry(attempts=2, backoff_s=0.01)


@dataclass
class Report:
    title: str


@pytest.fixture
def hosted(runtime):
    async def host_function(function, **options):
        await host(runtime, function, name="research", adapter=FunctionAdapter, **options)
        return Conversation(runtime, "research", "ann")

    return host_function


@pytest.fixture
def clerk():
    return Clerk()


async def take(chat, method, **given):
    if method == "send":
        return await within(chat.send(**given))
    return await within((await chat.submit(retry=RETRY, **given)).result())


async def approve(chat, method):
    return await take(chat, method, answers={request.id: True for request in await chat.pending()})


async def texts_of(stream):
    return [part.text async for part in stream if isinstance(part, TextDelta)]


async def test_retry_continues_at_the_failed_call_and_counts_each_once(hosted, clerk):
    clerk.outages["mail"] = 1

    async def research(text):
        return f"{await clerk.run('plan')}, {await clerk.run(text)}"

    response = await take(await hosted(research), "submit", text="mail")
    assert (response.text, response.usage) == ("plan 1, mail 2", Usage(6, 3))
    assert clerk.calls == {"model plan": 1, "model mail": 2, "mail mail": 1}


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (Report("Tea"), TurnResponse("", {"title": "Tea"})),
        (None, TurnResponse()),
        (TurnResponse("See", files=(File("text/plain", b"Tea"),)),) * 2,
    ],
)
async def test_result_that_is_no_string_is_the_output_or_the_response(hosted, result, expected):
    assert await (await hosted(lambda _text: result)).send("Go") == expected


async def test_function_gets_files_and_data_from_its_context(hosted):
    async def research(text):
        given = current_context().input
        return [text, given.data, given.files[0].name]

    chat = await hosted(research)
    assert (await chat.send("Go", data=7, files=[File("text/plain", b"", name="a")])).output == ["Go", 7, "a"]


@pytest.mark.parametrize("method", ["send", "submit"])
async def test_steps_and_calls_before_an_ask_do_not_repeat(hosted, clerk, method):
    drafts = []

    async def draft(name):
        drafts.append(name)
        await asyncio.sleep(0.01 if name == "a" else 0)
        return Report(name)

    async def research(_text):
        reports = await asyncio.gather(*(step("draft", draft, name) for name in "ab"))
        plan = await recorded("plan", clerk.run, "plan")
        await ask("Go on?", kind="approval")
        await step("draft", draft, "c")
        return [reports[0].title, plan, await clerk.run("mail", before_mail=lambda: ask("Send?", kind="approval"))]

    chat = await hosted(research)
    await take(chat, method, text="Go")
    await approve(chat, method)
    assert (await approve(chat, method)).output == ["a", "plan 1", "mail 2"]
    assert (drafts, clerk.calls.total()) == (["a", "b", "c"], 4)


async def test_emitted_text_streams_once_and_replaces_the_streaming_of_the_result(hosted):
    async def research(text):
        await current_context().emit(TextDelta("Planning. "))
        if text == "ask":
            await ask("Go on?", kind="approval")
            return "Approved."
        await current_context().emit(TextDelta("Done."))
        return "Planning. Done."

    chat = await hosted(research)
    assert await texts_of(chat.stream("Go")) == ["Planning. ", "Done."]
    assert await texts_of(chat.stream("ask")) == ["Planning. "]
    assert await texts_of(chat.stream(answers={(await chat.pending())[0].id: True})) == ["Approved."]


async def test_answer_that_a_step_has_acted_on_is_not_asked_for_again(hosted, clerk):
    fail = failing_once()

    async def research(_text):
        plan = await clerk.run("plan")
        await step("publish", print, plan)
        fail()
        return plan

    assert (await take(await hosted(research), "submit", text="Go")).text == "plan 1"


async def test_another_try_of_a_step_warns_that_it_repeats_tools(hosted, clerk):
    clerk.outages["mail"] = 1
    chat = await hosted(lambda text: step.options(retry=RETRY)("act", clerk.run, text))
    turn = await chat.submit("mail")
    await within(turn.result())

    [warning] = (await turn.status()).warnings
    assert "another try of step 'act' repeats its agents' tools" in warning


async def test_memory_that_survives_an_ask_gets_a_warning(hosted, clerk, caplog):
    memory = []

    async def research(text):
        return [await clerk.run(text, memory), await ask("Go on?", kind="approval")]

    chat = await hosted(research)
    await chat.send("plan")
    await approve(chat, "send")
    assert "has 2 messages in the replay instead of 1" in caplog.text


async def test_stopped_turn_stays_in_the_history_and_the_function_does_not_run_again(hosted):
    begun = []

    async def research(text):
        begun.append(text)
        await step("search", print)
        return await asyncio.sleep(60 if text == "slow" else 0, text)

    chat = await hosted(research)
    turn = await chat.submit("slow")
    await eventually(lambda: begun)
    await turn.cancel(keep=True)
    await chat.send("fast")
    assert [(entry.text, entry.stopped) for entry in (await chat.history())[1::2]] == [("", True), ("fast", False)]
    assert begun == ["slow", "fast"]


async def test_history_is_what_precedes_the_message_in_an_edit_and_in_an_answer(hosted):
    seen = []

    async def research(text):
        history = current_context().history()
        seen.append([entry.text or entry.data.pop("of") for entry in history])
        if text == "edited":
            await ask("Sure?")
        return {"of": text.upper()}

    chat = await hosted(research, max_replaceable=5)
    for text in "abc":
        await chat.send(text, turn_id=text)
    [request] = (await chat.send("edited", replaces="b", through="c")).requests
    await within((await chat.answer({request.id: "yes"})).result())
    assert seen == [[], ["a", "A"], ["a", "A", "b", "B"], ["a", "A"], ["a", "A"]]


async def test_kept_failure_shows_once_what_a_finished_tool_has_emitted(hosted):
    async def mail():
        await current_context().emit(TextDelta("Mailed."))

    async def research(text):
        await current_context().step("delegate", lambda: current_context().step("mail", mail))
        raise ConnectionError

    chat = await hosted(research)
    turn = await chat.submit("mail")
    with pytest.raises(ConnectionError):
        await within(turn.result())
    await turn.cancel(keep=True)
    assert await texts_in(chat) == [["Mailed.", "[The step mail has run.]", "[The step delegate has run.]"]]


async def texts_in(chat):
    return [[message.text for message in entry.messages] for entry in (await chat.history())[1::2]]


async def test_paused_turn_names_the_steps_that_have_ended(hosted, clerk):
    async def research(text):
        with suppress(ValueError):
            await step("book", failing_once())
        return await clerk.run(text, before_mail=lambda: ask("Mail it?"))

    chat = await hosted(research)
    [request] = (await chat.send("mail")).requests
    await chat.send(answers={request.id: "Yes"})
    assert await texts_in(chat) == [["[The step book has run and failed.]"], ["mail 2"]]


async def test_retry_that_succeeds_names_no_call_and_splits_no_text(hosted, clerk):
    async def research(text):
        await current_context().emit(TextDelta("Sen"))
        await clerk.run(text)
        await current_context().emit(TextDelta("t."))
        return "Sent."

    chat = await hosted(research)
    clerk.outages["mail"] = 1
    await within((await chat.submit("mail", retry=RETRY)).result())
    assert await texts_in(chat) == [["Sent."]]


async def test_failure_whose_job_has_expired_still_names_its_tool(runtime, hosted, clerk):
    chat = await hosted(clerk.run, keep_failed=True)
    clerk.outages["mail"] = 1
    turn = await chat.submit("mail")
    with pytest.raises(ConnectionError):
        await within(turn.result())
    await expire(runtime, turn)
    await chat.send("next")
    assert await texts_in(chat) == [["[The tool mail has run.]"], ["next 1"]]


async def test_message_after_a_kept_failure_runs_only_once(hosted, clerk):
    begun = []

    async def research(text):
        begun.append(text)
        if text == "mail":
            await clerk.run(text)
        raise ValueError(text)

    chat = await hosted(research, keep_failed=True)
    for text in ("mail", "next"):
        with pytest.raises(ValueError, match=text):
            await within((await chat.submit(text)).result())
    assert begun == ["mail", "next"]
    assert (await chat.history())[1].failed


async def test_name_and_description_are_those_of_the_function(runtime):
    async def research(text):
        """Researches a
        topic.

        Not for callers."""
        return text

    await host(runtime, research, adapter=FunctionAdapter)
    assert (await Conversation(runtime, "research", "ann").send("Tea")).text == "Tea"
    assert FunctionAdapter(research).description == "Researches a topic."


async def test_bare_function_is_still_a_factory_and_its_error_names_the_adapter(runtime):
    async def research(text):
        return text

    with pytest.raises(TypeError, match="adapter=FunctionAdapter"):
        await host(runtime, research, name="research")


async def test_generator_is_refused(hosted):
    async def research(text):
        yield text

    with pytest.raises(TypeError, match="it is a generator"):
        await hosted(research)


@pytest.mark.parametrize("method", ["send", "submit"])
async def test_recorded_in_a_tool_survives_an_ask(runtime, clerk, method):
    async def delegate():
        answers = await asyncio.gather(*(recorded("act", clerk.run, f"mail {number}") for number in range(2)))
        return [*answers, await ask("Go on?", kind="approval")]

    async def respond(turn):
        return TurnResponse("", await turn.step("tool delegate", delegate))

    await host(runtime, PlainAgent(respond), adapter=PlainAdapter)
    chat = Conversation(runtime, "plain", "ann")
    await take(chat, method, text="Go")
    assert (await approve(chat, method)).output == ["mail 0 2", "mail 1 2", True]
    assert clerk.calls.total() == 6
