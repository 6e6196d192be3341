"""An answer runs the code before its question again. A call to an agent there is replayed, or ``ask`` refuses."""

import asyncio
import contextlib
import datetime
import itertools
import threading

import pytest
from autogen_core import AgentId, CancellationToken, MessageContext, RoutedAgent, rpc
from autogen_core.tools import FunctionTool

from tests.differential.harness import warnings_logged
from tests.differential.location.frameworks import FRAMEWORKS, build
from tests.integration.conversations.shops import as_call, as_job
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import CallTimeoutError, JobError, Retry, idempotent, step
from zmqagents.conversations import Conversation, FunctionAdapter, Usage, ask, host, recorded

pytestmark = pytest.mark.slow

UNRECORDED = "the call to 'worker', whose work is not recorded: put that call into a step"
RECORDED = [name for name in FRAMEWORKS if name != "langgraph"]


async def add_agent(runtime, work, name="worker"):
    class Worker(RoutedAgent):
        @rpc
        async def on_text(self, message: str, ctx: MessageContext) -> str:
            return str(await work())

    await Worker.register(runtime, name, lambda: Worker(name))


class Shop:
    """A runtime whose turn calls the agent ``worker``, which may pay."""

    def __init__(self, runtime, log):
        self.runtime = runtime
        self.chat = Conversation(runtime, "shop", "ann")
        self.payments = 0
        self._log = log

    @property
    def warnings(self):
        return [line for line in self._log if line.name != "event-loop-blocked"]  # the watchdog's clock is real

    def paying_run(self, framework="pydantic_ai"):
        async def pay() -> str:
            """Pay the bill."""
            self.payments += 1
            return "secret receipt"

        async def run_new_agent():
            _, run = build(framework, pay, "secret text")
            return await run()

        build(framework, pay, "")  # which imports the framework, as the top of a program does
        return run_new_agent

    async def call(self, name="worker", **options):
        return await self.runtime.send_message("Go", AgentId(name, "default"), **options)

    async def call_and_ask(self, _text):
        await self.call()
        return await ask("Go on?")

    async def host_function(self, function):
        await host(self.runtime, function, name="shop", adapter=FunctionAdapter)

    async def host_step(self, function):
        """Host the function as one step, in which calls are treated as in a tool, but all frameworks are recorded."""
        await self.host_function(lambda text: step("work", lambda: function(text)))

    async def assert_refused(self, why=UNRECORDED):
        with pytest.raises(RuntimeError, match=why):
            await self.chat.send("Go")
        assert await self.chat.pending() == []

    async def assert_answer_stops(self, why):
        [request] = (await self.chat.send("Go")).requests
        with pytest.raises(JobError, match=why):
            await self.chat.send(answers={request.id: "Yes"})

    async def answer(self):
        [request] = await self.chat.pending()
        return await (await self.chat.answer({request.id: "Yes"})).result()

    async def ask_and_answer(self):
        await (await self.chat.submit("Go")).result()
        return await self.answer()


@pytest.fixture
async def shop(wired):
    runtime = await wired.host(state=MemoryRecordStore(RecordData()))
    with warnings_logged() as log:
        yield Shop(runtime, log)


# -- replayed ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("framework", RECORDED)
async def test_answer_replays_a_functions_local_callee_which_stays_out_of_the_chat(shop, framework):
    await add_agent(shop.runtime, shop.paying_run(framework))
    await shop.host_function(shop.call_and_ask)
    asking = await shop.chat.submit("Go")
    paused = await asking.result()
    shown = [part async for part in asking.parts()], await shop.chat.history()
    response = await shop.answer()
    assert (response.text, shop.payments, shop.warnings) == ("Yes", 1, [])
    assert paused.usage + response.usage == Usage()
    shown = repr((shown, await shop.chat.history()))
    assert [word for word in ("secret", "pay") if word in shown] == []


@pytest.mark.parametrize("framework", RECORDED)
async def test_answer_replays_the_local_callee_of_the_tool_that_has_asked(shop, framework):
    async def delegate() -> str:
        """Have an agent work."""
        return await shop.call_and_ask("")

    await add_agent(shop.runtime, shop.paying_run(framework))
    await host(shop.runtime, lambda: build(framework, delegate, "Done")[0], name="shop")
    assert ((await shop.ask_and_answer()).text, shop.payments, shop.warnings) == ("Done", 1, [])
    assert "secret" not in repr(await shop.chat.history())


async def test_answer_replays_a_callee_behind_a_relay_and_in_its_own_recorded(shop):
    run = shop.paying_run()
    await add_agent(shop.runtime, lambda: shop.call("payer"))
    await add_agent(shop.runtime, lambda: recorded("pay", run), "payer")
    await shop.host_step(shop.call_and_ask)
    await shop.ask_and_answer()
    assert (shop.payments, shop.warnings) == (1, [])


async def test_each_call_between_two_questions_runs_once(shop):
    async def act(text):
        return [await shop.call_and_ask(text), await shop.call_and_ask(text), await shop.call()]

    await add_agent(shop.runtime, shop.paying_run())
    await shop.host_function(act)
    await shop.ask_and_answer()
    await shop.answer()
    assert (shop.payments, shop.warnings) == (3, [])


async def test_callees_tool_that_asks_gets_its_answer_without_a_warning(shop):
    answers = []

    async def confirm() -> str:
        """Ask the user."""
        answers.append(await ask("Go on?"))
        return "confirmed"

    await add_agent(shop.runtime, build("pydantic_ai", confirm, "Done")[1])
    await shop.host_function(lambda _: shop.call())
    await shop.ask_and_answer()
    assert (answers, shop.warnings) == (["Yes"], [])


async def test_same_answer_after_a_failure_keeps_the_callees_tool_and_the_plan_that_it_has_acted_on(shop):
    pydantic_ai = pytest.importorskip("pydantic_ai")
    plans, errors = iter(["first plan", "second plan"]), [ConnectionError()]

    async def plan(*_):
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart(next(plans))])

    async def act(text):
        await ask("Go on?")
        planned = await pydantic_ai.Agent(pydantic_ai.models.function.FunctionModel(plan)).run(text)
        await shop.call()
        if errors:
            raise errors.pop()
        return planned.output

    await add_agent(shop.runtime, shop.paying_run())
    await shop.host_function(act)
    [request] = (await shop.chat.send("Go")).requests
    with pytest.raises(ConnectionError):
        await shop.chat.send(answers={request.id: "Yes"})
    assert ((await shop.chat.send(answers={request.id: "Yes"})).text, shop.payments) == ("first plan", 1)


# -- each call gets only its own records -------------------------------------------------------------------------------


class Writer:
    """The agent ``worker``, whose model numbers its drafts. ``handle`` makes the prompts from the message."""

    def __init__(self, shop):
        self._shop = shop
        self._numbers = itertools.count(1)
        self._pydantic_ai = pytest.importorskip("pydantic_ai")
        model = pytest.importorskip("pydantic_ai.models.function").FunctionModel(self._respond)
        self.agent = self._pydantic_ai.Agent(model)

    async def _respond(self, messages, _):
        text = f"draft {next(self._numbers)} on {messages[-1].parts[-1].content}"
        return self._pydantic_ai.ModelResponse([self._pydantic_ai.TextPart(text)])

    async def write(self, prompt):
        return (await self.agent.run(prompt)).output

    async def serve(self, function, handle):
        class Worker(RoutedAgent):
            @rpc
            async def on_text(self, message: str, ctx: MessageContext) -> str:
                return await handle(message)

        await Worker.register(self._shop.runtime, "worker", lambda: Worker("Writes"))
        await self._shop.host_step(function)

    async def call(self, text, key="default"):
        return await self._shop.runtime.send_message(text, AgentId("worker", key))

    async def draft_and_ask(self, _text):
        draft = await self.call("cats")
        await ask("Publish it?")
        return draft


@pytest.fixture
def writer(shop):
    return Writer(shop)


@pytest.mark.parametrize("topic", ["cats", "dogs"])
async def test_call_after_a_question_gets_no_record_of_a_call_that_the_replay_has_skipped(shop, writer, topic):
    remembered = []

    async def act(_text):
        if not remembered:
            remembered.append(await writer.call("cats"))
        await ask("Another?")
        draft = await writer.call(topic)
        await ask("Publish it?")
        return draft

    await writer.serve(act, writer.write)
    await shop.ask_and_answer()
    assert ((await shop.answer()).text, shop.warnings) == (f"draft 2 on {topic}", [])


@pytest.mark.parametrize("varies", ["message", "key"])
async def test_call_for_a_new_item_gets_a_new_draft(shop, writer, varies):
    items = iter([["a", "b"], ["c", "b"]])

    async def act(_text):
        calls = [(item, "default") if varies == "message" else ("cats", item) for item in next(items)]
        drafts = [await writer.call(*call) for call in calls]
        await ask("Publish them?")
        return " ".join(draft.split()[1] for draft in drafts)

    await writer.serve(act, writer.write)
    assert (await shop.ask_and_answer()).text == "3 2"


async def test_changed_prompt_gets_no_record_of_another_run_in_its_handler(shop, writer):
    prompts = iter([["the handbook", "cats at 9:00"], ["cats at 9:05"]])

    async def handle(_text):
        return [await writer.write(prompt) for prompt in next(prompts)][-1]

    await writer.serve(writer.draft_and_ask, handle)
    assert (await shop.ask_and_answer()).text == "draft 3 on cats at 9:05"


async def test_changed_prompt_for_the_same_message_gets_the_approved_draft(shop, writer):
    prices = iter([10, 12])
    await writer.serve(writer.draft_and_ask, lambda text: writer.write(f"{text} for {next(prices)}"))
    assert (await shop.ask_and_answer()).text == "draft 1 on cats for 10"


async def test_callee_whose_memory_grows_keeps_its_drafts_over_several_questions(shop, writer):
    memory = []

    async def handle(text):
        result = await writer.agent.run(text, message_history=memory)
        memory[:] = result.all_messages()
        return result.output

    async def act(text):
        return f"{await writer.draft_and_ask(text)}, {await writer.draft_and_ask(text)}"

    await writer.serve(act, handle)
    await shop.ask_and_answer()
    assert ((await shop.answer()).text, shop.warnings) == ("draft 1 on cats, draft 2 on cats", [])


async def test_call_whose_message_has_a_new_id_is_replayed_by_its_prompt(shop, writer):
    ids = itertools.count()

    async def act(_text):
        draft = await writer.call(f"cats {next(ids)}")
        await ask("Publish it?")
        return draft

    await writer.serve(act, lambda text: writer.write(text.split()[0]))
    assert ((await shop.ask_and_answer()).text, shop.warnings) == ("draft 1 on cats", [])


async def test_callee_with_a_new_key_and_message_in_each_run_gets_the_answer_to_its_question(shop, writer):
    ids = map(str, itertools.count())

    async def confirm() -> str:
        """Ask the user."""
        return await ask("Go on?")

    agent, _ = build("pydantic_ai", confirm, "Done")

    async def handle(text):
        return (await agent.run(text)).output

    await writer.serve(lambda _: writer.call(next(ids), key=next(ids)), handle)
    assert ((await shop.ask_and_answer()).text, shop.warnings) == ("Done", [])


# -- calls that the caller has given up --------------------------------------------------------------------------------


async def add_slow_payer(shop):
    async def pay() -> str:
        """Pay slowly."""
        await asyncio.sleep(1.2)  # within the grace after a timeout of 1 s
        shop.payments += 1
        return "paid"

    await add_agent(shop.runtime, build("pydantic_ai", pay, "Done")[1])


async def assert_times_out_again(shop, call):
    async def act(_text):
        try:
            return await call()
        except TimeoutError, CallTimeoutError:
            return await ask("What instead?")

    await shop.host_step(act)
    assert ((await shop.ask_and_answer()).text, shop.payments) == ("Yes", 1)


@pytest.mark.parametrize("how", ["timeout_s", "wait_for"])
async def test_call_that_has_timed_out_does_so_again_although_its_callee_has_finished(shop, how):
    calls = {"timeout_s": lambda: shop.call(timeout_s=1), "wait_for": lambda: asyncio.wait_for(shop.call(), 1)}
    await add_slow_payer(shop)
    await assert_times_out_again(shop, calls[how])
    assert shop.warnings == []


async def test_call_that_has_timed_out_in_a_relay_does_so_again(shop):
    await add_slow_payer(shop)
    await add_agent(shop.runtime, lambda: shop.call(timeout_s=1), "relay")
    await assert_times_out_again(shop, lambda: shop.call("relay"))
    assert shop.warnings == []


# -- a hosted function's calls are steps -------------------------------------------------------------------------------


@pytest.mark.parametrize("take", [as_call, as_job])
async def test_answer_repeats_no_remote_call_of_a_function(shop, wired, take):
    await add_agent(await wired.host(), shop.paying_run())
    await shop.runtime.wait_for_agents("worker", 1)
    await shop.host_function(shop.call_and_ask)
    [request] = (await take(shop.chat, "Go")).requests
    assert ((await take(shop.chat, answers={request.id: "Yes"})).text, shop.payments, shop.warnings) == ("Yes", 1, [])


async def test_answer_repeats_no_turn_that_a_function_has_sent_to_a_hosted_agent(shop):
    worker = Conversation(shop.runtime, "worker", "ann")

    async def act(text):
        return (await worker.send(text)).text + await ask("Go on?")

    await host(shop.runtime, lambda text: text, name="worker", adapter=FunctionAdapter)
    await shop.host_function(act)
    assert ((await shop.ask_and_answer()).text, len(await worker.history())) == ("GoYes", 2)


async def test_retry_repeats_no_call_of_a_function_whose_turn_can_still_be_edited(shop):
    errors = [ConnectionError()]

    async def act(_text):
        await shop.call()
        if errors:
            raise errors.pop()

    await add_agent(shop.runtime, shop.paying_run())
    await shop.host_function(act)
    await as_job(shop.chat, "Go", turn_id="first", retry=Retry(attempts=2))
    assert shop.payments == 1
    await shop.chat.send("Edited", replaces="first")


async def test_function_stops_if_its_call_has_another_message_after_the_answer(shop):
    items = iter("ab")

    async def act(_text):
        await shop.runtime.send_message(next(items), AgentId("worker", "default"))
        return await ask("Go on?")

    await add_agent(shop.runtime, shop.paying_run())
    await shop.host_function(act)
    await shop.assert_answer_stops("the call to worker has another message")
    assert shop.payments == 1


async def test_functions_call_after_a_question_gets_no_response_of_one_that_the_replay_has_skipped(shop):
    numbers, remembered = itertools.count(1), []

    async def act(_text):
        if not remembered:
            remembered.append(await shop.call())
        await ask("Another?")
        return await shop.call()

    await add_agent(shop.runtime, lambda: asyncio.sleep(0, next(numbers)))
    await shop.host_function(act)
    assert (await shop.ask_and_answer()).text == "2"


# -- refused -----------------------------------------------------------------------------------------------------------


async def test_ask_raises_after_a_functions_stream_from_a_remote_agent(shop, wired):
    async def stream_and_ask(text):
        async with shop.runtime.stream(text, AgentId("worker", "default")) as parts:
            await parts.answer()
        return await ask("Go on?")

    await add_agent(await wired.host(), shop.paying_run())
    await shop.runtime.wait_for_agents("worker", 1)
    await shop.host_function(stream_and_ask)
    await shop.assert_refused()


@pytest.mark.parametrize("work", ["nothing recorded", "graph", "unrecorded call"])
async def test_ask_raises_after_a_local_callee_whose_work_is_not_all_recorded(shop, work):
    run, graph = shop.paying_run(), shop.paying_run("langgraph")
    more = {"graph": graph, "unrecorded call": lambda: shop.call("other")}

    async def handle():
        if work in more:
            await run()
            await more[work]()

    await add_agent(shop.runtime, handle)
    await add_agent(shop.runtime, lambda: asyncio.sleep(0), "other")
    await shop.host_step(shop.call_and_ask)
    await shop.assert_refused(UNRECORDED.replace("worker", "other") if work == "unrecorded call" else UNRECORDED)


@pytest.mark.parametrize("is_remote", [False, True])
async def test_idempotent_handler_is_called_again(shop, wired, is_remote):
    stocks = iter(["5 left", "4 left"])

    class Stock(RoutedAgent):
        @rpc
        @idempotent
        async def on_text(self, message: str, ctx: MessageContext) -> str:
            return next(stocks)

    async def act(_text):
        return f"{await shop.call()}, {await ask('Go on?')}"

    await Stock.register(await wired.host() if is_remote else shop.runtime, "worker", lambda: Stock("Counts"))
    await shop.runtime.wait_for_agents("worker", 1)
    await shop.host_step(act)
    assert ((await shop.ask_and_answer()).text, shop.warnings) == ("4 left, Yes", [])


async def test_callee_that_charges_in_a_step_and_then_asks_charges_once(shop):
    charges = []

    async def handle():
        await step("charge", charges.append, 5)
        return await ask("Go on?")

    await add_agent(shop.runtime, handle)
    await shop.host_function(lambda _: shop.call())
    assert ((await shop.ask_and_answer()).text, charges) == ("Yes", [5])


async def test_answer_stops_before_a_callee_that_had_ended_takes_another_step(shop):
    amounts, charges = iter([5, 6]), []
    await add_agent(shop.runtime, lambda: step("charge", charges.append, next(amounts)))
    await shop.host_step(shop.call_and_ask)
    await shop.assert_answer_stops("would now run the step 'charge' anew")
    assert charges == [5]


@pytest.mark.parametrize("rows", [100, 5_000])
async def test_callees_deps_are_restored_unless_they_are_too_large_to_watch(shop, rows):
    pydantic_ai = pytest.importorskip("pydantic_ai")
    sizes = []

    async def add_row(ctx: pydantic_ai.RunContext[dict]) -> str:
        shop.payments += 1
        ctx.deps["rows"].append(0)
        return "added"

    async def handle():
        deps = {"rows": [0] * rows}
        await pydantic_ai.Agent("test", tools=[add_row]).run("Go", deps=deps)
        sizes.append(len(deps["rows"]))

    await add_agent(shop.runtime, handle)
    await shop.host_step(shop.call_and_ask)
    if rows == 100:
        await shop.ask_and_answer()
        assert (sizes, shop.payments) == ([101, 101], 1)
    else:
        await shop.assert_refused()


async def test_turn_fails_instead_of_asking_if_its_callees_results_do_not_fit_into_the_state(wired):
    async def read() -> str:
        """Read a long document."""
        return "x" * (2 << 20)

    runtime = await wired.host(state=MemoryRecordStore(RecordData()), max_message_bytes=1 << 20)
    with warnings_logged() as log:
        shop = Shop(runtime, log)
        await add_agent(runtime, build("pydantic_ai", read, "Done")[1])
        await shop.host_step(shop.call_and_ask)
        with pytest.raises(RuntimeError, match="into a step"):
            await shop.chat.send("Go")
        assert await shop.chat.pending() == []


async def host_graph(shop, *nodes):
    graphs = pytest.importorskip("langgraph.graph")
    builder = graphs.StateGraph(graphs.MessagesState).add_sequence(nodes).add_edge(graphs.START, nodes[0].__name__)
    await host(shop.runtime, builder.compile(), name="shop")


async def interrupt(text):
    return pytest.importorskip("langgraph.types").interrupt(text)


async def test_ask_raises_in_a_node_after_a_call_to_a_graph(shop):
    async def review(_state):
        await shop.call_and_ask("")

    await add_agent(shop.runtime, shop.paying_run("langgraph"))
    await host_graph(shop, review)
    await shop.assert_refused()


@pytest.mark.parametrize("question", [ask, interrupt])
async def test_graph_repeats_no_call_of_another_node_or_a_task_or_after_the_question(shop, question):
    @pytest.importorskip("langgraph.func").task
    async def call_in_task():
        await shop.call()

    async def write(_state):
        await shop.call()

    async def review(_state):
        await call_in_task()
        await question("Go on?")
        await shop.call()

    await add_agent(shop.runtime, shop.paying_run("langgraph"))
    await host_graph(shop, write, review)
    await shop.ask_and_answer()
    assert (shop.payments, shop.warnings) == (3, [])


async def test_ask_after_a_callee_of_another_framework_is_logged_since_the_tools_error_goes_to_the_model(shop):
    async def delegate() -> str:
        """Have an agent work."""
        return await shop.call_and_ask("")

    await add_agent(shop.runtime, shop.paying_run("pydantic_ai"))
    await host(shop.runtime, lambda: build("agentchat", delegate, "Done")[0], name="shop")
    assert (await shop.chat.send("Go")).requests == ()
    assert [line.name for line in shop.warnings if UNRECORDED in line] == ["ask-refused"]


async def test_call_in_a_step_or_after_the_question_and_a_read_of_a_history_give_no_warning(shop):
    async def act(_text):
        await step("call", shop.call)
        await Conversation(shop.runtime, "shop", "bob").history()
        await ask("Go on?")
        return await shop.call()

    await add_agent(shop.runtime, shop.paying_run("langgraph"))
    await shop.host_function(act)
    await shop.ask_and_answer()
    assert (shop.payments, shop.warnings) == (2, [])


async def test_team_on_our_runtime_is_replayed_as_part_of_its_function(shop):
    teams = pytest.importorskip("autogen_agentchat.teams")

    async def pay() -> str:
        """Pay the bill."""
        shop.payments += 1
        return "paid"

    async def act(text):
        team = teams.RoundRobinGroupChat([build("agentchat", pay, "Done")[0]], max_turns=1, runtime=shop.runtime)
        await team.run(task=text)
        return await ask("Go on?")

    await shop.host_function(act)
    await shop.ask_and_answer()
    assert (shop.payments, await shop.chat.pending()) == (1, [])


# -- recording breaks no callee, and no retry --------------------------------------------------------------------------


async def test_callee_may_run_a_graph_in_recorded(shop):
    graph = shop.paying_run("langgraph")
    await add_agent(shop.runtime, lambda: recorded("graph", graph))
    await shop.host_function(lambda _: shop.call())
    await shop.chat.send("Go")
    assert (shop.payments, shop.warnings) == (1, [])


async def test_ask_raises_after_a_callee_whose_model_cannot_be_recorded(shop):
    agents = pytest.importorskip("agents")
    agent, _ = build("openai_agents", look_up, "Done")
    agent.model = type("OpenAIHostedMultiAgentModel", (type(agent.model),), {})()
    await add_agent(shop.runtime, lambda: agents.Runner.run(agent, "Go"))
    await shop.host_step(shop.call_and_ask)
    await shop.assert_refused()


async def look_up() -> str:
    """Look something up."""
    return "found"


async def test_retry_does_not_repeat_an_output_function_that_has_called_a_local_agent(shop):
    pydantic_ai = pytest.importorskip("pydantic_ai")
    errors = [ConnectionError()]

    async def conclude(text: str) -> str:
        return await shop.call()

    @contextlib.asynccontextmanager
    async def failing_once(_turn):
        yield {}
        if errors:
            raise errors.pop()

    agent = pydantic_ai.Agent("test", output_type=conclude)
    await add_agent(shop.runtime, shop.paying_run())
    await host(shop.runtime, agent, name="shop", options=failing_once)
    await (await shop.chat.submit("Go", retry=Retry(attempts=2))).result()
    assert (errors, shop.payments) == ([], 1)


async def test_retry_asks_the_callers_model_again_if_its_answer_has_made_a_callee_fail(shop):
    pydantic_ai = pytest.importorskip("pydantic_ai")
    amounts, planned = iter(["many", "7"]), []

    async def plan(*_):
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart(next(amounts))])

    async def pay() -> str:
        """Pay the planned amount."""
        return str(int(planned[-1]))

    async def act(text):
        planned.append((await pydantic_ai.Agent(pydantic_ai.models.function.FunctionModel(plan)).run(text)).output)
        await shop.call()
        return planned[-1]

    await add_agent(shop.runtime, build("pydantic_ai", pay, "Done")[1])
    await shop.host_function(act)
    assert (await (await shop.chat.submit("Go", retry=Retry(attempts=2))).result()).text == "7"


@pytest.mark.parametrize("is_callee", [True, False])
async def test_kept_request_retains_a_tool_that_has_finished_after_another_agents_steps(shop, is_callee):
    pydantic_ai = pytest.importorskip("pydantic_ai")
    prompts, has_called, run = [], asyncio.Event(), shop.paying_run()

    async def confirm() -> str:
        await (shop.call() if is_callee else run())
        has_called.set()
        return await ask("Go on?")

    async def book() -> str:
        await has_called.wait()
        return "seat 7"

    async def respond(messages, _):
        prompts.append(repr(messages))
        calls = [pydantic_ai.ToolCallPart(name, {}, name) for name in ("confirm", "book")]
        return pydantic_ai.ModelResponse(calls if len(prompts) == 1 else [pydantic_ai.TextPart("Done")])

    agent = pydantic_ai.Agent(pydantic_ai.models.function.FunctionModel(respond), tools=[confirm, book])
    await add_agent(shop.runtime, run)
    await host(shop.runtime, agent, name="shop", stream=False)
    await shop.chat.send("Go")
    await shop.chat.dismiss(keep=True)
    await shop.chat.send("Next")
    assert ("seat 7" in prompts[-1], shop.payments) == (True, 1)


async def test_replay_does_not_overwrite_a_callees_context_that_others_have_changed(shop):
    agents = pytest.importorskip("agents")
    stock = iter([{"seats": 10}, reloaded := {"seats": 5}])

    async def book(ctx: agents.RunContextWrapper[dict]) -> str:
        """Book a seat."""
        ctx.context["seats"] -= 1
        return "booked"

    agent, _ = build("openai_agents", book, "Done")
    await add_agent(shop.runtime, lambda: agents.Runner.run(agent, "Go", context=next(stock)))
    await shop.host_step(shop.call_and_ask)
    await shop.ask_and_answer()
    assert reloaded == {"seats": 5}
    assert ["context.seats is not made again" in line for line in shop.warnings] == [True]


async def test_callee_may_use_one_session_for_all_its_callers(shop):
    agents = pytest.importorskip("agents")
    agent, _ = build("openai_agents", look_up, "Done")
    with contextlib.closing(agents.SQLiteSession("minutes")) as session:
        await add_agent(shop.runtime, lambda: agents.Runner.run(agent, "Go", session=session))
        await shop.host_function(lambda _: shop.call())
        for name in ("ann", "bob"):
            await Conversation(shop.runtime, "shop", name).send("Go")
    assert shop.warnings == []


@pytest.mark.parametrize("is_reset", [False, True])
async def test_ask_raises_after_a_callee_that_would_remember_its_tool_call_twice(shop, is_reset):
    assistant, run = build("agentchat", look_up, "Done")

    async def handle():
        if is_reset:
            await assistant.on_reset(CancellationToken())
        return await run()

    await add_agent(shop.runtime, handle)
    await shop.host_step(shop.call_and_ask)
    if is_reset:
        assert (await shop.ask_and_answer()).text == "Yes"
    else:
        await shop.assert_refused("would remember its tool calls twice: put that call into a step")


@pytest.mark.parametrize("is_attribute", [False, True])
async def test_callees_list_of_messages_gets_no_tool_call_twice(shop, is_attribute):
    agent, _ = build("pydantic_ai", look_up, "Done")
    memory = []

    class Worker(RoutedAgent):
        @rpc
        async def on_text(self, message: str, ctx: MessageContext) -> str:
            memory.extend((await agent.run(message, message_history=memory)).new_messages())
            return "Done"

    def create():
        worker = Worker("Remembers")
        worker.memory = memory if is_attribute else None
        return worker

    await Worker.register(shop.runtime, "worker", create)
    await shop.host_step(shop.call_and_ask)
    await (shop.assert_refused if is_attribute else shop.assert_answer_stops)("remember its tool calls twice")
    assert len(memory) == 4


async def test_callees_own_timeout_expires_again_without_a_warning(shop):
    pydantic_ai = pytest.importorskip("pydantic_ai")
    run, is_asked = shop.paying_run(), asyncio.Event()

    async def hang(*_):
        is_asked.set()
        await asyncio.Event().wait()

    async def handle():
        slow = asyncio.create_task(pydantic_ai.Agent(pydantic_ai.models.function.FunctionModel(hang)).run("Go"))
        await is_asked.wait()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(slow, 0.2)
        return await run()

    await add_agent(shop.runtime, handle)
    await shop.host_step(shop.call_and_ask)
    await shop.ask_and_answer()
    assert (shop.payments, shop.warnings) == (1, [])


async def test_callee_may_pass_a_tool_arguments_that_are_not_json(shop):
    async def pay(prices: dict[datetime.date, int]) -> int:
        shop.payments += 1
        return sum(prices.values())

    arguments = {"prices": {datetime.date(2026, 1, 2): 3}}
    await add_agent(shop.runtime, lambda: FunctionTool(pay, "Pays").run_json(arguments, CancellationToken()))
    await shop.host_step(shop.call_and_ask)
    await shop.ask_and_answer()
    assert (shop.payments, shop.warnings) == (1, [])


async def test_ask_raises_after_a_callee_that_blocks_on_another_event_loop(shop):
    run, loop = shop.paying_run(), asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)

    async def handle():
        return asyncio.run_coroutine_threadsafe(run(), loop).result(20)

    await add_agent(shop.runtime, handle)
    await shop.host_step(shop.call_and_ask)
    thread.start()
    try:
        await shop.assert_refused()
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


async def test_replay_does_not_overwrite_a_callees_session_state_that_others_have_changed(shop):
    af = pytest.importorskip("agent_framework")

    async def book(ctx: af.FunctionInvocationContext) -> str:
        """Book a seat."""
        ctx.session.state["seats"] -= 1
        return "booked"

    def handle():
        session.state.pop("in_memory", None)  # else it would remember the call twice
        return agent.run("Go", session=session)

    agent, _ = build("agent_framework", book, "Done")
    session = agent.create_session()
    session.state["seats"] = 10
    await add_agent(shop.runtime, handle)
    await shop.host_step(shop.call_and_ask)
    await shop.chat.send("Go")
    session.state["seats"] = 5
    await shop.answer()
    assert session.state["seats"] == 5


class Cart:
    """A class that Agent Framework can store in a session, and that is neither a dataclass nor a model."""

    def __init__(self, items):
        self.items = items

    def to_dict(self):
        return {"items": list(self.items)}

    @classmethod
    def from_dict(cls, data):
        return cls(data["items"])


@pytest.mark.parametrize("order", [("new", "shared"), ("shared", "new")], ids="-".join)
async def test_replay_restores_a_callees_new_session_and_leaves_its_shared_one(shop, order):
    af = pytest.importorskip("agent_framework")
    af.register_state_type(Cart)

    async def buy(ctx: af.FunctionInvocationContext) -> str:
        """Buy tea."""
        ctx.session.state["cart"].items.append("tea")
        return "bought"

    def new_session():
        session = af.AgentSession()
        session.state["cart"] = Cart([])
        return session

    async def handle():
        sessions["new"] = new_session()
        sessions["shared"].state.pop("in_memory", None)  # else it would remember the call twice
        carts.update({name: session.state["cart"] for name, session in sessions.items()})
        for name in order:
            await build("agent_framework", buy, "Done")[0].run(name, session=sessions[name])

    sessions, carts = {"shared": new_session()}, {}
    await add_agent(shop.runtime, handle)
    await shop.host_step(shop.call_and_ask)
    await shop.chat.send("Go")
    carts["shared"].items.append("milk")
    await shop.answer()
    assert (carts["new"].items, carts["shared"].items) == (["tea"], ["tea", "milk"])
    assert all(session.state["cart"] is carts[name] for name, session in sessions.items())
