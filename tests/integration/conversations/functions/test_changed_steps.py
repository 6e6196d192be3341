"""A turn whose replay differs in the application's own steps fails before it acts."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from functools import partial

import pytest

from tests.integration.conversations.functions.clerks import Clerk, failing_once, outcome_of, submitted
from tests.integration.conversations.functions.test_adapter import RETRY, approve, take
from tests.support.clusters import within
from zmqagents import JobError, JobFailedError, step
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host, recorded
from zmqagents.conversations.replay.notes import TurnNotes

pytestmark = pytest.mark.integration

METHODS = pytest.mark.parametrize("method", ["send", "submit"])


@dataclass
class Desk:
    """Hosts a function that runs ``before()``, asks, and publishes what that has returned."""

    chat: Conversation
    before: object = None
    done: list = field(default_factory=list)

    async def function(self, _text):
        draft = await self.before()
        await ask("Publish it?", kind="approval")
        return await self.do("publish", draft)

    async def do(self, name, text, **options):
        def act(text):
            self.done.append(f"{name} {text}")
            return text

        return await step.options(**options)(name, act, text)

    async def pause(self, before, then, method="submit"):
        """Run ``before`` up to the question, and then deploy ``then``."""
        self.before = before
        await take(self.chat, method, text="Go")
        self.before = then

    async def stopped_answer(self, match):
        [request] = await self.chat.pending()
        turn = await self.chat.answer({request.id: True}, retry=RETRY)
        with pytest.raises(JobFailedError, match=match):
            await within(turn.result())
        return turn


@pytest.fixture
async def desk(runtime):
    desk = Desk(Conversation(runtime, "desk", "ann"))
    await host(runtime, desk.function, name="desk", adapter=FunctionAdapter)
    return desk


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr("zmqagents.conversations.replay.own_steps.PATIENCE_S", 0.2)


def without_records(monkeypatch):
    """Pause turns as release 0.13.0 did."""
    stored = TurnNotes.stored
    monkeypatch.setattr(TurnNotes, "stored", lambda notes: {**stored(notes), "own_steps": {}})


async def resumed(turn, changed):
    assert await turn.resume(changed=changed)
    return (await within(turn.result())).text


@METHODS
async def test_answer_with_other_arguments_fails_and_loses_nothing(desk, method):
    await desk.pause(lambda: desk.do("show", "old"), lambda: desk.do("show", "new"), method)
    with pytest.raises(JobError, match="step 'show' has other arguments"):
        await approve(desk.chat, method)
    assert desk.done == ["show old"]

    desk.before = lambda: desk.do("show", "old")
    assert (await approve(desk.chat, method)).text == "old"
    assert desk.done == ["show old", "publish old"]


async def test_function_that_catches_the_error_still_does_not_act(desk):
    async def show(text):
        with suppress(JobError):
            return await desk.do("show", text)

    await desk.pause(lambda: show("old"), lambda: show("new"), "send")
    with pytest.raises(JobError, match="other arguments"):
        await approve(desk.chat, "send")
    assert desk.done == ["show old"]


async def test_plain_resume_accepts_no_difference(desk):
    await desk.pause(lambda: desk.do("show", "old"), lambda: desk.do("show", "new"))
    turn = await desk.stopped_answer("other arguments")
    with pytest.raises(JobFailedError, match="other arguments"):
        await resumed(turn, None)
    desk.before = lambda: desk.do("show", "old")
    assert await resumed(turn, None) == "old"


@pytest.mark.parametrize(
    ("name", "changed", "done"),
    [
        ("show", "keep", ["show old"]),
        ("show", "run", ["show old", "show new"]),
        ("display", "keep", ["show old"]),
        ("display", "run", ["show old", "display new"]),
    ],
)
async def test_decision_holds_in_the_next_answer_too(desk, name, changed, done):
    async def with_second_question():
        draft = await desk.do(name, "new")
        await ask("Publish it?", kind="approval")
        return draft

    await desk.pause(lambda: desk.do("show", "old"), with_second_question)
    await resumed(await desk.stopped_answer(f"step '{name}'"), changed)
    await approve(desk.chat, "submit")
    assert desk.done == [*done, f"publish {done[-1].split()[1]}"]


@pytest.mark.parametrize("position", [0, 1])
async def test_new_step_before_a_stored_step_or_question_stops_the_turn(desk, position):
    async def show(*names):
        return [await desk.do(name, "old") for name in names][-1]

    await desk.pause(lambda: show("show"), lambda: show(*["check", "show"][:: -1 if position else 1]))
    turn = await desk.stopped_answer("step 'check' is new")
    assert desk.done == ["show old"]
    await resumed(turn, "run")
    assert desk.done == ["show old", "check old", "publish old"]


async def test_added_step_that_has_taken_a_result_does_not_make_its_step_run_again(desk):
    async def show():
        await desk.do("check", "old")
        return await desk.do("show", "old")

    await desk.pause(lambda: desk.do("show", "old"), show)
    with pytest.raises(JobError, match=r"the code has both|is new"):
        await resumed(await desk.stopped_answer("is new"), "keep")
    assert desk.done == ["show old"]


async def test_removed_step_stops_the_next_new_one(desk):
    await desk.pause(lambda: desk.do("show", "old"), lambda: asyncio.sleep(0, "new"))
    turn = await desk.stopped_answer("has not reached the stored step 'show'")
    await resumed(turn, "keep")
    assert desk.done == ["show old", "publish new"]


@METHODS
async def test_options_let_a_deploy_change_and_add_steps(desk, method):
    async def deployed():
        await desk.do("check", "new", added=True)
        return await desk.do("show", "new", compare=False)

    await desk.pause(lambda: desk.do("show", "old"), deployed, method)
    await approve(desk.chat, method)
    assert desk.done == ["show old", "check new", "publish old"]


async def test_added_step_blocks_no_code_that_lacks_it(desk):
    await desk.pause(lambda: desk.do("check", "old", added=True), lambda: asyncio.sleep(0, "new"))
    assert (await approve(desk.chat, "submit")).text == "new"


async def test_added_step_is_still_compared(desk):
    await desk.pause(lambda: desk.do("check", "old", added=True), lambda: desk.do("check", "new", added=True))
    await desk.stopped_answer("other arguments")


async def test_variable_of_the_function_is_an_argument(desk):
    async def show(draft):
        return await step("show", lambda: draft)

    await desk.pause(lambda: show("old"), lambda: show("new"))
    await desk.stopped_answer("other arguments")


async def test_variable_outside_the_function_is_no_argument(desk):
    log = []

    def note():
        log.append("shown")
        return "old"

    await desk.pause(lambda: step("show", note), lambda: step("show", note))
    assert ((await approve(desk.chat, "submit")).text, log) == ("old", ["shown"])


async def test_handled_failure_with_other_arguments_stops_the_turn(desk):
    async def parse(text):
        with suppress(ValueError):
            return await step("parse", int, text)

    await desk.pause(lambda: parse("one"), lambda: parse("1"))
    await desk.stopped_answer("step 'parse' has other arguments")


async def test_step_that_asks_does_not_get_the_approval_with_other_arguments(desk):
    async def pay(invoice):
        if await ask("Pay it?", kind="approval"):
            desk.done.append(invoice)

    await desk.pause(lambda: step("pay", pay, "old"), lambda: step("pay", pay, "new"))
    await desk.stopped_answer("step 'pay' has other arguments")
    assert desk.done == []


async def test_step_whose_result_was_not_stored_does_not_run_again(desk):
    def book():
        desk.done.append("book")
        return asyncio.Lock()

    before = partial(step, "book", book)
    await desk.pause(before, before, "send")
    with pytest.raises(JobError, match="its result can't be stored"):
        await approve(desk.chat, "send")
    assert desk.done.count("book") == 1


@pytest.mark.parametrize("has_only_keys", [False, True])
async def test_new_field_with_a_default_changes_nothing(desk, monkeypatch, has_only_keys):
    if has_only_keys:
        without_records(monkeypatch)
    old = make_dataclass("Draft", ["text", ("pages", int, 1)])
    new = make_dataclass("Draft", ["text", ("pages", int, 1), ("language", str, "en")])
    await desk.pause(lambda: step("show", repr, old("Tea")), lambda: step("show", repr, new("Tea")))
    assert (await approve(desk.chat, "submit")).text == "Draft(text='Tea', pages=1)"


class Customer:
    def __init__(self, name, billed):
        self.name = name
        self._billed = billed

    def bill(self):
        self._billed.append(self.name)


@pytest.mark.parametrize(("names", "billed"), [("ab", "ab"), ("ac", "abc"), ("cb", "abc"), ("ba", "ab")])
async def test_loop_over_objects_stops_if_an_item_is_another(desk, names, billed):
    done = []

    async def bill(names):
        for customer in [Customer(name, done) for name in names]:
            await step("bill", customer.bill)

    await desk.pause(lambda: bill("ab"), lambda: bill(names))
    if names == "ab":
        await approve(desk.chat, "submit")
    else:
        await resumed(await desk.stopped_answer("has another object"), "run")
    assert "".join(done) == billed


async def test_concurrent_steps_may_begin_in_another_order(desk):
    async def show(text, delay_s):
        await asyncio.sleep(delay_s)
        return await desk.do("show", text)

    await desk.pause(
        lambda: asyncio.gather(show("a", 0), show("b", 0)),
        lambda: asyncio.gather(show("b", 0.2), show("a", 0)),
    )
    assert (await approve(desk.chat, "submit")).output == ["b", "a"]


@pytest.mark.usefixtures("impatient")
async def test_concurrent_step_with_another_item_stops_the_turn(desk):
    async def show(*items):
        return await asyncio.gather(*(desk.do("show", item) for item in items))

    await desk.pause(lambda: show("a", "b"), lambda: show("c", "a"))
    await desk.stopped_answer(r"step 'show' \(number 2\) has other arguments")
    assert desk.done == ["show a", "show b"]


async def test_retry_with_other_arguments_fails_before_it_acts(desk):
    drafts, fail = ["new", "old"], failing_once()

    async def show():
        await desk.do("show", drafts.pop())
        fail()

    desk.before = show
    with pytest.raises(JobFailedError, match="other arguments"):
        await take(desk.chat, "submit", text="Go")
    assert desk.done == ["show old"]


async def test_retry_that_asks_the_model_again_may_pass_on_the_new_answer(desk):
    clerk, fail = Clerk(), failing_once()

    async def write():
        draft = await recorded("write", clerk.run, await clerk.run("plan"))
        fail()
        return draft

    await desk.pause(write, write)
    assert (await approve(desk.chat, "submit")).text == "plan 2 1"


@pytest.mark.parametrize(("changed", "text"), [("keep", "old 1"), ("run", "new 1")])
async def test_recorded_call_with_other_arguments_stops_the_turn(desk, changed, text):
    clerk = Clerk()
    await desk.pause(lambda: recorded("plan", clerk.run, "old"), lambda: recorded("plan", clerk.run, "new"))
    assert await resumed(await desk.stopped_answer(r"recorded\('plan'\) has other arguments"), changed) == text


async def test_options_let_a_deploy_change_and_add_recorded_calls(desk):
    clerk = Clerk()

    async def check():
        return await desk.do("note", await clerk.run("check"))

    async def deployed():
        await recorded.options(added=True)("check", check)
        return await recorded.options(compare=False)("plan", clerk.run, "new")

    await desk.pause(lambda: recorded("plan", clerk.run, "old"), deployed)
    await approve(desk.chat, "submit")
    assert desk.done == ["note check 1", "publish old 1"]


async def test_edited_prompt_of_an_agent_stops_nothing(desk):
    clerk = Clerk()
    await desk.pause(lambda: clerk.run("old"), lambda: clerk.run("new"))
    assert (await approve(desk.chat, "submit")).text == "old 1"


@pytest.mark.parametrize("text", ["old", "new"])
async def test_turn_that_has_only_keys_is_compared_by_those(desk, monkeypatch, text):
    without_records(monkeypatch)
    await desk.pause(lambda: desk.do("show", "old"), lambda: desk.do("show", text))
    with suppress(JobFailedError):
        await approve(desk.chat, "submit")
    assert desk.done == (["show old", "publish old"] if text == "old" else ["show old"])


async def test_recorded_call_that_is_not_compared_stands_in_a_job(runtime):
    clerk, prompts, fail = Clerk(), ["mail new", "mail old"], failing_once(ConnectionError)

    async def handle():
        answer = await recorded.options(compare=False)("act", clerk.run, prompts.pop())
        fail()
        return answer

    assert await outcome_of(await submitted(runtime, handle)) == ("mail old 2", [])


def test_invalid_option_of_recorded_is_refused():
    with pytest.raises(TypeError, match="compare"):
        recorded.options(compare="no")
