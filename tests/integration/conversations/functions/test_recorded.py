"""The rules of ``recorded`` that hold for every framework."""

import asyncio
import itertools
import time

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from autogen_core.models import UserMessage

from tests.integration.conversations.functions.clerks import Clerk, difference_of, failing_once, outcome_of, submitted
from tests.integration.conversations.functions.replays import signal_when_suspended
from tests.support.clusters import eventually, within
from zmqagents import Retry, durable_sleep, is_replaying, step, wait_for_signal
from zmqagents.conversations import ask, current_turn, recorded, tool_call_key
from zmqagents.conversations.functions import frameworks

pytestmark = pytest.mark.integration

ONE_MAIL = {"model mail": 2, "mail mail": 1}


@pytest.fixture
def run(runtime):
    async def run_job(handle, attempts=2):
        return await outcome_of(await submitted(runtime, handle, attempts))

    return run_job


@pytest.fixture
def clerk():
    return Clerk()


async def test_retry_continues_at_the_failed_model_call(run, clerk):
    clerk.outages["mail"] = 1

    async def handle():
        return [await recorded("plan", clerk.run, "plan"), await recorded("act", clerk.run, task="mail")]

    assert await run(handle) == ("['plan 1', 'mail 2']", [])
    assert clerk.calls == {"model plan": 1, **ONE_MAIL}


async def test_outside_a_job_it_only_calls_the_function(clerk):
    assert [await recorded("plan", clerk.run, "plan") for _ in range(2)] == ["plan 1", "plan 2"]


async def test_loop_with_waits_repeats_no_call(run, clerk):
    async def one_round():
        answer = await clerk.run("plan")
        await durable_sleep("pause", 0.15)
        return answer

    async def handle():
        return [await recorded("round", one_round) for _ in range(3)]

    assert await run(handle) == ("['plan 1', 'plan 2', 'plan 3']", [])


@pytest.mark.parametrize("is_one_call", [False, True])
async def test_concurrent_runs_find_their_own_calls_in_any_order(run, clerk, is_one_call):
    tasks = [f"mail {number}" for number in range(3)]
    clerk.outages["mail 1"] = 1
    clerk.delays_s = {"mail 0": 0.02, "mail 2": 0.03}

    async def search_all():
        tasks.reverse()
        runs = (clerk.run(task) if is_one_call else recorded("search", clerk.run, task) for task in tasks)
        return sorted(await asyncio.gather(*runs))

    assert await run(lambda: recorded("all", search_all)) == ("['mail 0 2', 'mail 1 2', 'mail 2 2']", [])
    assert [clerk.calls[f"mail {task}"] for task in tasks] == [1, 1, 1]


async def test_concurrent_calls_are_told_apart_by_the_texts_of_their_messages(run, clerk):
    tasks, fail = ["a", "b"], failing_once()

    async def handle():
        tasks.reverse()
        calls = (recorded("ask", clerk.create, [UserMessage(content=task, source="user")]) for task in tasks)
        answers = dict(zip(tasks, await asyncio.gather(*calls), strict=True))
        fail()
        return answers["a"].content

    assert await run(handle) == ("a 1", [])


async def test_race_has_the_same_winner_in_a_replay(run, clerk):
    fail, has_winner = failing_once(), asyncio.Event()

    async def handle():
        slow = recorded("slow", clerk.run, "mail", before_mail=has_winner.wait)
        runs, order = [*map(asyncio.ensure_future, (slow, recorded("fast", clerk.run, "mail too")))], []
        for finished in asyncio.as_completed(runs):
            order.append(await finished)
            has_winner.set()
        fail()
        return order

    assert await run(handle) == ("['mail too 2', 'mail 2']", [])


async def test_timeout_of_the_handler_expires_again_in_a_replay(run, clerk):
    clerk.delays_s["slow"], fail = 60, failing_once()

    async def handle():
        await recorded("warm-up", clerk.run, "plan")
        try:
            answer = await asyncio.wait_for(recorded("try", clerk.run, "slow"), 1)
        except TimeoutError:
            clerk.delays_s.clear()
            answer = await recorded("fall back", clerk.run, "fast")
        fail()
        return answer

    assert await run(handle) == ("fast 1", [])
    assert "model slow" not in clerk.calls


async def test_timeout_during_the_first_imports_expires_again_in_a_replay(run, clerk, monkeypatch):
    delays_s, fail = [60], failing_once()
    monkeypatch.setattr(frameworks, "_loaded", {})
    hook_in = frameworks._hook_in

    async def import_slowly(name):
        await asyncio.sleep(delays_s.pop() if delays_s else 0)
        return await hook_in(name)

    async def handle():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(recorded("try", clerk.run, "plan"), 1)
        await step("give up", print)
        fail()

    monkeypatch.setattr(frameworks, "_hook_in", import_slowly)
    assert (await run(handle), clerk.calls) == (("None", []), {})


async def test_retry_of_an_enclosing_step_repeats_no_tool(run, clerk):
    clerk.outages["mail"] = 2
    patiently = step.options(retry=Retry(attempts=3, backoff_s=0.01))

    assert await run(lambda: patiently("outer", recorded, "act", clerk.run, "mail"), attempts=1) == ("mail 2", [])
    assert clerk.calls == ONE_MAIL


async def test_retry_of_a_step_inside_the_function_repeats_no_tool(run, clerk):
    clerk.outages["mail"] = 2
    patiently = step.options(retry=Retry(attempts=3, backoff_s=0.01))

    assert await run(lambda: recorded("act", patiently, "inner", clerk.run, "mail"), attempts=1) == ("mail 2", [])
    assert clerk.calls == ONE_MAIL


async def test_skipped_step_does_not_shift_the_calls_after_it(run, clerk):
    fail, numbers = failing_once(), itertools.count()

    async def research():
        await step("first", clerk.run, "plan")
        return await clerk.run(f"mail at {next(numbers)}")  # no prompt matches the stored one

    async def handle():
        answer = await recorded("research", research)
        fail()
        return answer

    assert await run(handle) == ("mail at 0 2", [])
    assert clerk.calls.total() == 4


# -- invalid answers ---------------------------------------------------------------------------------------------------


def rejecting_first(clerk, act=None):
    async def plan():
        answer = await clerk.run("plan")
        if act is not None:
            await act()
        if answer == "plan 1":
            raise ValueError("an invalid plan")
        return answer

    return plan


async def test_answer_is_asked_for_again_if_its_error_fails_the_attempt(run, clerk):
    async def handle():
        return [await recorded("earlier", clerk.run, "other"), await recorded("plan", rejecting_first(clerk))]

    assert await run(handle) == ("['other 1', 'plan 2']", [])


async def test_answer_is_asked_for_again_if_its_error_fails_the_enclosing_step(run, clerk):
    twice = step.options(retry=Retry(attempts=2, backoff_s=0.01))

    assert await run(lambda: twice("outer", recorded, "plan", rejecting_first(clerk)), attempts=1) == ("plan 2", [])


async def test_answer_stands_if_the_handler_has_caught_its_error(run, clerk):
    fail = failing_once(KeyError)

    async def handle():
        try:
            return await recorded("plan", rejecting_first(clerk))
        except ValueError:
            await step("give up", print)
        fail()
        return "given up"

    assert await run(handle) == ("given up", [])
    assert clerk.calls == {"model plan": 1}


@pytest.mark.parametrize("action", ["step", "wait", "child", "recorded"])
async def test_answer_stands_if_the_function_has_acted_on_it(runtime, clerk, action):
    child = (await submitted(runtime, lambda: asyncio.sleep(0))).agent
    act = {
        "step": lambda: step("pay", print),
        "wait": lambda: durable_sleep("pause", 0),
        "child": lambda: runtime.submit("", child),
        "recorded": lambda: recorded("act", clerk.run, "mail"),
    }[action]
    job = await submitted(runtime, lambda: recorded("plan", rejecting_first(clerk, act)))

    with pytest.raises(ValueError, match="an invalid plan"):
        await within(job.result())
    assert clerk.calls["model plan"] == 1


@pytest.mark.parametrize("take", [step, recorded])
async def test_answer_stands_if_a_call_beside_it_fails(run, clerk, take):
    fail, has_planned = failing_once(), asyncio.Event()

    async def sibling():
        await clerk.run("other")
        await has_planned.wait()
        fail()

    async def research():
        failing = asyncio.ensure_future(take("sibling", sibling))
        await eventually(lambda: clerk.calls["model other"])
        answer = await clerk.run("plan")
        has_planned.set()
        await failing
        return answer

    assert await run(lambda: recorded("research", research)) == ("plan 1", [])


# -- what it can't do --------------------------------------------------------------------------------------------------


async def test_function_without_a_recorded_call_gets_a_warning(run, clerk):
    async def handle():
        await asyncio.gather(recorded("idle", asyncio.sleep, 0.01), recorded("busy", clerk.run, "plan"))

    _, [warning] = await run(handle)
    assert "recorded('idle') has met no call" in warning
    assert "step()" in warning


@pytest.mark.parametrize("task", ["plan", "mail"])
async def test_memory_that_survives_an_attempt_gets_a_warning(run, clerk, task):
    clerk.outages[task], memory = 1, []

    async def act():
        return await clerk.run(task, memory)

    _, [warning] = await run(lambda: recorded("act", act))
    assert "create the agent in the handler" in warning


async def test_loop_whose_items_have_shifted_blocks_the_job_until_they_are_back(runtime, clerk):
    tickets, fail = ["a", "b"], failing_once()

    async def triage():
        return [await clerk.run(ticket) for ticket in list(tickets)]

    async def handle():
        answers = await recorded("triage", triage)
        tickets.insert(0, "c")
        fail()
        return answers

    job = await submitted(runtime, handle)
    for _ in range(2):  # the first stop must not have stored the shifted prompts
        assert "have got the answers to other prompts" in await difference_of(job)
        await job.resume()
    await difference_of(job)
    tickets.remove("c")
    await job.resume()
    assert await outcome_of(job) == ("['a 1', 'b 1']", [])


async def numbers():
    yield 1


async def stream_of_numbers():
    return numbers()


@pytest.mark.parametrize("function", [numbers, stream_of_numbers, str])
async def test_function_that_returns_a_stream_or_is_synchronous_is_refused(function):
    with pytest.raises(TypeError, match="read a stream within an async function"):
        await recorded("read", function)


async def test_coroutine_in_place_of_a_function_is_refused(clerk):
    with pytest.raises(TypeError, match="a function and then its arguments"):
        await recorded("plan", clerk.run("plan"))


async def test_ask_raises_and_warns_since_a_framework_may_hide_the_error(run, clerk):
    async def approve():
        with pytest.raises(RuntimeError, match="wait_for_signal"):
            await ask("Send it?", kind="approval")

    _, [warning] = await run(lambda: recorded("act", clerk.run, "mail", before_mail=approve))
    assert "ask() needs a conversation" in warning


@pytest.mark.slow
async def test_langchain_is_refused_outside_a_step(runtime, run):
    from langchain_core.language_models import FakeListChatModel
    from langchain_core.tools import tool

    model = FakeListChatModel(responses=["Hello"])

    @tool
    def search(query: str) -> str:
        """Searches."""
        return query

    async def greet():
        return (await model.ainvoke("Hi")).content

    for call in (greet, lambda: search.ainvoke("tea"), lambda: asyncio.to_thread(model.invoke, "Hi")):
        with pytest.raises(TypeError, match=r"host\(\) the graph .* step\(\)"):
            await run(lambda call=call: recorded("greet", call), attempts=1)
    assert await run(lambda: recorded("outer", step, "greet", greet)) == ("Hello", [])


# -- the job around it -------------------------------------------------------------------------------------------------


async def test_idempotency_key_is_the_same_in_a_retry_and_differs_between_calls_and_jobs(run, clerk):
    keys, fail = [], failing_once()

    async def note_key():
        keys.append(current_turn().idempotency_key)
        fail()

    async def handle():
        for _ in range(2):
            await recorded("act", clerk.run, "mail", before_mail=note_key)

    await run(handle)
    await run(handle)
    assert keys[0] == keys[1]
    assert len(set(keys[1:])) == 4


async def test_call_key_is_the_same_in_a_retry_and_differs_between_steps_of_one_name(run, clerk):
    keys, fail = [], failing_once()

    async def note_key():
        keys.append(tool_call_key())
        fail()

    async def act():
        for _ in range(2):
            await step("mail", clerk.run, "mail", before_mail=note_key)

    await run(lambda: recorded("act", act))
    assert [keys.index(key) for key in keys] == [0, 0, 2]


async def test_function_is_replaying_until_its_first_new_call(run, clerk):
    clerk.outages["write"], seen = 1, []

    async def research():
        for task in ("plan", "write"):
            seen.append(is_replaying())
            await clerk.run(task)
        seen.append(is_replaying())

    await run(lambda: recorded("research", research))
    assert seen == [False, False, True, True, False]


async def test_changed_arguments_block_the_job(runtime, clerk):
    clerk.outages["mail"] = 1

    async def act(_now):
        return await clerk.run("mail")

    job = await submitted(runtime, lambda: recorded("act", act, time.perf_counter()))
    assert "'act' has other arguments" in await difference_of(job)
    await job.resume(changed="keep")
    assert (await outcome_of(job), clerk.calls) == (("mail 2", []), ONE_MAIL)


async def test_step_that_a_deploy_has_turned_into_a_recorded_call_keeps_its_result(runtime, clerk):
    takes = [step]

    async def handle():
        answer = await takes[-1]("act", clerk.run, "mail")
        takes.append(recorded)
        await wait_for_signal("deployed")
        return answer

    job = await submitted(runtime, handle)
    await signal_when_suspended(job, "deployed")

    assert await outcome_of(job) == ("mail 2", [])
    assert (len(takes), clerk.calls) == (3, ONE_MAIL)


async def test_long_and_equal_names_stay_apart(run, clerk):
    clerk.outages["mail 2"] = 1

    async def handle():
        return [await recorded("x" * 256, recorded, "y" * 256, clerk.run, f"mail {number}") for number in range(3)]

    assert await run(handle) == ("['mail 0 2', 'mail 1 2', 'mail 2 2']", [])


async def test_called_agent_is_not_recorded_in_its_callers_job(runtime, run, clerk):
    class Planner(RoutedAgent):
        @rpc
        async def on_task(self, message: str, ctx: MessageContext) -> str:
            return await recorded("plan", clerk.run, message)

    await Planner.register(runtime, "planner", lambda: Planner("Plans"))
    clerk.outages["mail"] = 1

    async def research():
        return [await step("delegate", runtime.send_message, "plan", AgentId("planner", "a")), await clerk.run("mail")]

    assert await run(lambda: recorded("research", research)) == ("['plan 1', 'mail 2']", [])


async def test_calls_of_a_concurrent_run_are_no_compensation(runtime, clerk):
    async def slow():
        await eventually(lambda: not clerk.outages["plan"])
        await asyncio.sleep(0.05)
        return await asyncio.create_task(clerk.run("mail"))

    async def handle():
        runs = recorded("act", slow), recorded("plan", clerk.run, "plan")
        mailed, planned = await asyncio.gather(*runs, return_exceptions=True)
        if isinstance(planned, Exception):
            raise planned
        return mailed, planned

    async def in_tasks():
        return await asyncio.create_task(handle())

    clerk.outages["plan"] = 1
    assert await outcome_of(await submitted(runtime, in_tasks)) == ("('mail 2', 'plan 1')", [])
