"""How the steps of a turn are recorded and replayed, for every framework."""

import asyncio

import pytest

from tests.support.clusters import within
from zmqagents import Retry
from zmqagents.conversations import TextDelta, Usage, ask

pytestmark = pytest.mark.integration


class DeclinedError(Exception):
    def __init__(self, code):
        super().__init__(f"declined with {code}")
        self.code = code


class Script:
    """Makes steps that count their calls, and interrupts the turn once: by a retry, or by a question."""

    def __init__(self, hosted, interruption):
        self.calls = []
        self.attempts = 0
        self._hosted = hosted
        self._interruption = interruption

    def step(self, turn, name, outcome=None, **options):
        async def call():
            self.calls.append(name)
            result = await outcome() if callable(outcome) else outcome
            if isinstance(result, Exception):
                raise result
            return result

        return turn.step(name, call, **options)

    def model(self, turn, outcome=None, **options):
        return self.step(turn, "model", outcome or "answer", usage=lambda _: Usage(10, 1), **options)

    async def interrupt(self):
        if self._interruption == "ask":
            await ask("Continue?")
        elif self.attempts == 1:
            raise ConnectionError

    async def run(self, respond, **retry):
        """Returns the last response, and the usage of all."""

        async def counting(turn):
            self.attempts += 1
            return await respond(turn)

        chat = await self._hosted(counting)
        self.turn = await chat.submit("go", retry=Retry(backoff_s=0.01, **retry))
        response = await within(self.turn.result())
        self.usage = response.usage
        if response.requests:
            response = await within(chat.send(answers={response.requests[0].id: True}))
            self.usage += response.usage
        return response.text


@pytest.fixture(params=["retry", "ask"])
def script(request, hosted):
    return Script(hosted, request.param)


@pytest.fixture
def retried(hosted):
    return Script(hosted, "retry")


def never():
    return asyncio.Event().wait()


async def test_caught_failure_is_raised_again_with_its_class(script):
    async def respond(turn):
        try:
            result = await script.step(turn, "card", DeclinedError(51) if script.attempts == 1 else "card")
        except DeclinedError as error:
            result = f"{await script.step(turn, 'invoice', 'invoice')} after {error.code}"
        await script.interrupt()
        return result

    assert await script.run(respond) == "invoice after 51"
    assert script.calls == ["card", "invoice"]


async def test_step_that_timed_out_does_not_run_again(script):
    async def respond(turn):
        try:
            result = await asyncio.wait_for(script.step(turn, "slow", never if script.attempts == 1 else "slow"), 0.2)
        except TimeoutError:
            result = await script.step(turn, "quick", "quick")
        await script.interrupt()
        return result

    assert await script.run(respond) == "quick"
    assert script.calls == ["slow", "quick"]


async def test_steps_inside_a_failed_one_do_not_hold_up_the_replay(script, monkeypatch):
    monkeypatch.setattr("zmqagents.conversations.replay.notes.ORDER_S", 3_600)

    async def respond(turn):
        async def delegate():
            await script.step(turn, "inner")
            raise DeclinedError(51)

        with pytest.raises(DeclinedError):
            await turn.step("delegate", delegate)
        await script.step(turn, "apologize")
        await script.interrupt()
        return ""

    await script.run(respond)
    assert script.calls == ["inner", "apologize"]


async def test_steps_end_in_their_original_order(script):
    async def respond(turn):
        ended, second_has_ended = [], asyncio.Event()

        async def take(name, outcome):
            await script.step(turn, name, outcome)
            ended.append(name)
            second_has_ended.set()

        await asyncio.gather(take("first", second_has_ended.wait), take("second", None))
        await script.interrupt()
        return " ".join(ended)

    assert await script.run(respond) == "second first"


async def test_concurrent_model_calls_get_their_own_answers(script):
    async def respond(turn):
        prompts = "ab" if script.attempts == 1 else "ba"
        calls = (script.model(turn, lambda one=one: asyncio.sleep(0, one.upper()), key=one) for one in prompts)
        answers = dict(zip(prompts, await asyncio.gather(*calls), strict=True))
        await script.interrupt()
        return answers["a"] + answers["b"]

    assert await script.run(respond) == "AB"
    assert script.calls == ["model", "model"]


async def test_model_calls_in_sequence_are_replayed_whatever_their_keys(script):
    async def respond(turn):
        answers = [await script.model(turn, name, key=[name, script.attempts]) for name in "ab"]
        await script.interrupt()
        return "".join(answers)

    assert await script.run(respond) == "ab"
    assert script.calls == ["model", "model"]


async def test_concurrent_model_calls_with_other_keys_run_again_with_a_warning(script, caplog):
    async def respond(turn):
        keys = [f"{name}{script.attempts}" for name in "ab"]
        answers = await asyncio.gather(*(script.model(turn, lambda k=k: asyncio.sleep(0, k), key=k) for k in keys))
        await script.interrupt()
        return " ".join(answers)

    assert await script.run(respond) == "a2 b2"
    assert "repeats model: its concurrent calls had other inputs" in caplog.text


async def test_call_does_not_take_the_answer_of_a_rival_that_had_begun_alone(retried):
    async def respond(turn):
        if retried.attempts == 1:
            await retried.model(turn, "A", key="a")
            raise ConnectionError
        return "".join(await asyncio.gather(retried.model(turn, "B", key="b"), retried.model(turn, "again", key="a")))

    assert await retried.run(respond) == "BA"


async def test_concurrent_steps_stream_under_different_sources(hosted):
    async def respond(turn):
        async def write(text):
            for letter in text:
                await turn.emit(TextDelta(letter, source="writer"))
                await asyncio.sleep(0)

        await asyncio.gather(turn.step("one", lambda: write("abc")), turn.step("two", lambda: write("xyz")))
        await turn.step("three", lambda: write("d"))
        return ""

    *parts, _ = [part async for part in (await hosted(respond)).stream("go")]
    texts = {source: "".join(one.text for one in parts if one.source == source) for source in ("writer", "writer #2")}
    assert texts == {"writer": "abcd", "writer #2": "xyz"}


async def test_usage_counts_each_call_once_also_inside_a_replayed_step(script):
    async def respond(turn):
        await script.model(turn)
        await script.step(turn, "delegate", lambda: script.model(turn))
        await script.interrupt()
        return await script.model(turn)

    await script.run(respond)
    assert script.usage == Usage(30, 3)


async def test_declined_step_runs_again_but_not_its_inner_steps(script, caplog):
    async def respond(turn):
        async def outer():
            turn.decline("it holds a cursor")
            return await script.step(turn, "pay", "paid")

        result = await script.step(turn, "tool report call-7", outer)
        await script.interrupt()
        return result

    assert await script.run(respond) == "paid"
    assert script.calls == ["tool report call-7", "pay", "tool report call-7"]
    assert caplog.text.count("repeats tool report: it holds a cursor") == 1
    assert any(step.name.startswith("not recorded: tool report") for step in await (await script.turn.job()).steps())


@pytest.mark.parametrize("nesting", ["none", "in a failing tool", "in a finished node"])
async def test_answer_that_failed_the_turn_is_asked_for_again(retried, nesting):
    answers = iter(["cut off", "7"])

    async def respond(turn):
        def ask_model():
            return retried.model(turn, lambda: asyncio.sleep(0, next(answers)))

        async def parse():
            return int(await ask_model())

        await retried.model(turn)
        await retried.step(turn, "pay")
        if nesting == "in a finished node":
            return str(int(await turn.step("node", ask_model, is_tool=False)))
        return str(await (parse() if nesting == "none" else turn.step("delegate", parse)))

    assert await retried.run(respond, on=ValueError) == "7"
    assert retried.calls == ["model", "pay", "model", "model"]
    assert retried.usage == Usage(30, 3)


async def test_answer_is_not_asked_for_again_when_its_tool_has_failed(retried):
    async def respond(turn):
        await retried.model(turn)
        return await retried.step(turn, "pay", DeclinedError(91) if retried.attempts == 1 else "paid")

    assert await retried.run(respond) == "paid"
    assert retried.calls == ["model", "pay", "pay"]


async def test_error_result_runs_again_only_if_no_step_has_acted_on_it(retried):
    async def respond(turn):
        await retried.step(turn, "seen", "error", is_failure=lambda result: result == "error")
        await retried.model(turn)
        await retried.step(turn, "last", "error", is_failure=lambda result: result == "error")
        await retried.interrupt()
        return ""

    await retried.run(respond)
    assert retried.calls == ["seen", "model", "last", "last"]


@pytest.mark.parametrize(("is_tool", "attempts"), [(False, 2), (True, 1)], ids=["framework", "tool"])
async def test_retry_matches_the_cause_of_a_frameworks_error_but_not_of_a_tools(retried, is_tool, attempts):
    async def fail():
        raise ValueError from ConnectionError()

    with pytest.raises(ValueError):  # noqa: PT011
        await retried.run(lambda turn: turn.step("call", fail, is_tool=is_tool), attempts=2, on=ConnectionError)
    assert retried.attempts == attempts


async def test_broken_stream_is_raised_again_and_later_steps_are_recorded(script):
    async def respond(turn):
        for number in range(2):
            try:
                async with turn.open_step("model") as step:
                    if not step.is_replayed:
                        script.calls.append("model")
                        step.result = str(1 / number)
            except ZeroDivisionError:
                continue
        await script.step(turn, "pay")
        await script.interrupt()
        return step.result

    assert await script.run(respond) == "1.0"
    assert script.calls == ["model", "model", "pay"]


async def test_log_is_read_by_the_next_attempt(script):
    async def respond(turn):
        earlier = await turn.read_log()
        turn.log({"attempt": script.attempts})
        await script.interrupt()
        return repr(earlier)

    assert await script.run(respond) == "[{'attempt': 1}]"


async def test_text_after_an_answer_is_streamed(hosted):
    async def respond(turn):
        await turn.step("model", lambda: turn.emit(TextDelta("before")))
        await ask("Continue?")
        await turn.emit(TextDelta("after"))
        return ""

    chat = await hosted(respond)
    (request,) = (await chat.send("go")).requests
    *parts, _ = [part async for part in chat.stream(answers={request.id: True})]
    assert parts == [TextDelta("after")]
