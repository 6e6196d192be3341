"""One call has one effect, in every framework: an error that the model has seen, call keys, and ``at_most_once``."""

import asyncio
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.conversations import shops
from tests.integration.conversations.conformance import script
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.shops import as_call, as_job
from tests.support.clusters import eventually
from zmqagents import Retry
from zmqagents.conversations import (
    Conversation,
    FunctionAdapter,
    InvalidAnswerError,
    ask,
    at_most_once,
    host,
    recorded,
    tool_call_key,
)
from zmqagents.conversations.tool_calls import UNKNOWN_OUTCOME
from zmqagents.testing import crash_test, effect

pytestmark = pytest.mark.integration

ONCE = Retry(attempts=1)
SKIPS_MAIL = "@at_most_once skips 'mail'"
FRAMEWORKS = [*shops.FRAMEWORKS, shops.openai_agents]
each_framework = pytest.mark.parametrize("build", FRAMEWORKS)


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


@pytest.fixture
def equal_ids(monkeypatch):
    """Makes the provider give all calls one id."""
    monkeypatch.setattr(script, "uuid", SimpleNamespace(uuid4=lambda: SimpleNamespace(hex="0")))


@pytest.fixture
def results(monkeypatch):
    """The tools' results in the model's latest prompt."""
    seen, respond = [], script.respond

    def watch(messages, given, **options):
        seen[:] = map(str, given)
        return respond(messages, given, **options)

    monkeypatch.setattr(script, "respond", watch)
    return seen


async def chat_with(runtime, build, *tools, **options):
    await host(runtime, partial(build, list(tools)), name="shop", **options)
    return Conversation(runtime, "shop", "ann")


async def failed(chat, text="", **given):
    turn = await chat.submit(text, retry=ONCE, **given)
    with pytest.raises(Exception, match="is down"):
        await turn.result()
    return turn


async def retried(turn):
    await (await turn.job()).retry()
    return await turn.result()


# -- an error that the model has seen --------------------------------------------------------------------------------


def graph_that_handles_errors(tools):
    middleware = pytest.importorskip("langchain.agents.middleware").ToolRetryMiddleware(max_retries=0)
    module = shops.scripted("langgraph")
    return module.create_agent(module.Model(), tools, middleware=[middleware])


def openai_with_timeout(tools):
    agent = shops.openai_agents(tools)
    agent.tools[0].timeout_seconds = 0.1
    agent.tools[0].needs_approval = True
    return agent


HANDLERS = [*(build for build in FRAMEWORKS if build is not shops.langgraph), graph_that_handles_errors]


@pytest.fixture(params=[*HANDLERS, pytest.param(openai_with_timeout, marks=pytest.mark.slow)])
async def approval(request, there, log):
    """A chat, and the request for a refund that pays and then fails. The model fails after it, until it is repaired."""
    error_class = pytest.importorskip("pydantic_ai").ModelRetry

    async def refund() -> str:
        """Pays."""
        if request.param is openai_with_timeout:
            log.add("paid")
            await asyncio.Event().wait()
        if not await ask("Refund?", kind="approval"):
            return "declined"
        log.add("paid")
        raise error_class("the bank has not answered")

    chat = await chat_with(there, request.param, refund)
    [asked] = (await chat.send(plan("refund", [call("refund")], fail=True))).requests
    return chat, asked.id


@pytest.mark.parametrize("again", [None, as_job, as_call], ids=["retry", "job", "call"])
async def test_error_that_the_model_has_seen_is_the_outcome_of_its_call(approval, log, results, again):
    chat, request_id = approval
    turn = await failed(chat, answers={request_id: True})
    seen = list(results)
    log.add("repaired")
    with pytest.raises(InvalidAnswerError):
        await chat.send(answers={request_id: False})
    response = await (retried(turn) if again is None else again(chat, answers={request_id: True}))
    assert (response.text, log.lines().count("paid"), results) == ("Heard refund", 1, seen)


async def test_seen_error_also_stands_if_the_answer_was_no_job(approval, log):
    chat, request_id = approval
    with pytest.raises(Exception, match="is down"):
        await as_call(chat, answers={request_id: True})
    log.add("repaired")
    await as_call(chat, answers={request_id: True})
    assert log.lines().count("paid") == 1


async def test_retry_continues_a_subagent_whose_outage_has_also_hit_its_caller(there, log):
    async def delegate() -> str:
        task = plan("inner", [call("work", key="a", after="")], fail=True)
        return (await shops.agentchat([script.work]).run(task=task)).messages[-1].content

    turn = await failed(await chat_with(there, shops.agentchat, delegate), plan("outer", [call("delegate")], fail=True))
    log.add("repaired")
    assert ((await retried(turn)).text, log.lines().count("start a")) == ("Heard outer <a>", 1)


async def test_error_stands_if_the_tools_own_model_has_recovered(there, log):
    async def refund() -> str:
        for fail in (True, False):
            with suppress(script.ModelDownError):
                await shops.agentchat([]).run(task=plan("inner", fail=fail))
        log.add("paid")
        raise TimeoutError

    turn = await failed(await chat_with(there, shops.agentchat, refund), plan("outer", [call("refund")], fail=True))
    log.add("repaired")
    await retried(turn)
    assert log.lines().count("paid") == 1


# -- tool_call_key ---------------------------------------------------------------------------------------------------

RELEASED_KEYS = {
    "pydantic_ai": "23286b66522db3d61427b2c8cc0fd86b",
    "langgraph": "6506888a07fbdefc6e45ff44250d7d8e",
    "agentchat": "cda0793e20c995319a416d0ad1dbc4ad",
    "agent_framework": "6975fff8da711946f714dcd3c455ccaa",
    "openai_agents": "23286b66522db3d61427b2c8cc0fd86b",
    "agentchat_team": "cda0793e20c995319a416d0ad1dbc4ad",
    "workflow": "5b31aca9e06ce95e1134034510dcb559",
}
"""A call that one release has begun may run again under the next, so these must never change."""


@pytest.mark.usefixtures("equal_ids")
@pytest.mark.parametrize("name", RELEASED_KEYS)
async def test_key_is_that_of_earlier_releases(there, name):
    def pay() -> str:
        """Runs in a thread."""
        return f"<{tool_call_key()}>"

    chat = await chat_with(there, getattr(shops, name), pay)
    assert (await as_job(chat, plan("pay", [call("pay")]), turn_id="m1")).text == f"Heard pay <{RELEASED_KEYS[name]}>"


@each_framework
async def test_equal_calls_have_different_keys_which_survive_an_ask(there, build):
    keys = []

    async def pay() -> str:
        """Pays."""
        keys.append(tool_call_key())
        return await ask("Really?") if len(keys) > 2 else "paid"

    chat = await chat_with(there, build, pay)
    [request] = (await as_call(chat, plan("pay", [call("pay")] * 2, [call("pay")]))).requests
    await as_job(chat, answers={request.id: "yes"})
    assert [keys.index(key) for key in keys] == [0, 1, 2, 2]


@pytest.mark.usefixtures("equal_ids")
@pytest.mark.parametrize("build", [shops.pydantic_ai, shops.agentchat])
async def test_calls_with_one_id_have_different_keys(there, results, build):
    async def pay() -> str:
        return tool_call_key()

    await as_job(await chat_with(there, build, pay), plan("pay", [call("pay")], [call("pay")]))
    assert len(set(results)) == 2


@pytest.mark.parametrize("build", [shops.pydantic_ai, shops.langgraph])
async def test_error_that_fails_the_turn_is_retried_with_the_same_key(there, build):
    keys = []

    async def pay() -> str:
        """Pays."""
        keys.append(tool_call_key())
        if len(keys) == 1:
            raise ValueError("the bank is down")
        return "<paid>"

    turn = await failed(await chat_with(there, build, pay), plan("pay", [call("pay")]))
    assert ((await retried(turn)).text, keys) == ("Heard pay <paid>", [keys[0]] * 2)


async def test_key_survives_a_failure_beside_its_call(there):
    keys = []

    async def pay() -> str:
        keys.append(tool_call_key())
        await eventually(lambda: len(keys) == 2)
        return "paid"

    async def shop(text):
        run = asyncio.create_task(shops.agentchat([pay]).run(task=text))
        if not keys:
            await eventually(lambda: keys)
            run.cancel()
            await asyncio.wait([run])
            raise ValueError("the shop is down")
        await run

    await host(there, shop, adapter=FunctionAdapter)
    await retried(await failed(Conversation(there, "shop", "ann"), plan("pay", [call("pay")])))
    assert keys == [keys[0]] * 2


async def run_unhosted(build, tools, text):
    agent = build(tools)
    if build is shops.openai_agents:
        await pytest.importorskip("agents").Runner.run(agent, text)
    elif build is shops.langgraph:
        await agent.ainvoke({"messages": [text]})
    elif build is shops.pydantic_ai:
        async with agent.run_stream(text) as stream:
            await stream.get_output()
    else:
        await (agent.run(task=text) if build is shops.agentchat else agent.run(text))


@pytest.mark.parametrize(
    ("build", "inner"), [*zip(FRAMEWORKS, FRAMEWORKS, strict=True), (shops.langgraph, shops.agentchat)]
)
async def test_each_call_of_a_subagent_has_its_own_key(there, build, inner):
    keys = set()

    async def pay() -> str:
        """Pays."""
        keys.add(tool_call_key())
        return "paid"

    async def delegate() -> str:
        """Runs a subagent."""
        run = partial(run_unhosted, inner, [pay], plan("inner", [call("pay")] * 2))
        await (run() if inner is build else recorded("inner", run))
        return await pay()

    await as_job(await chat_with(there, build, delegate), plan("outer", [call("delegate")]))
    assert len(keys) == 3


@pytest.mark.usefixtures("equal_ids")
async def test_key_in_a_recorded_function_is_that_of_earlier_releases(there, results):
    shops.scripted("agentchat")  # recorded() covers only the frameworks that are imported by then

    async def pay() -> str:
        return tool_call_key()

    class Shop(RoutedAgent):
        @rpc
        async def on_order(self, message: str, ctx: MessageContext) -> None:
            await recorded("act", run_unhosted, shops.agentchat, [pay], message)

    await Shop.register(there, "shop", lambda: Shop("Pays"))
    await (await there.submit(plan("pay", [call("pay")]), AgentId("shop", "ann"), job_id="j1")).result()
    assert results == ["518256b4d171dd5b19b6e613a0ce2e1e"]


def test_key_needs_a_tool_call():
    with pytest.raises(RuntimeError, match="only in a recorded tool call"):
        tool_call_key()


# -- at_most_once ----------------------------------------------------------------------------------------------------

Address = str


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:only one run was tried")
@each_framework
@pytest.mark.parametrize("is_async", [False, True])
async def test_crash_sends_no_second_mail_and_changes_no_key(build, is_async, results):
    mails = []

    def mail(to: Address) -> str:
        """Sends a mail."""
        effect("mail", may_repeat=True, apply=lambda: mails.append(to))
        return "sent"

    async def mail_async(to: Address) -> str:
        """Sends a mail."""
        return mail(to)

    async def pay() -> str:
        """Pays."""
        effect("pay", key=tool_call_key())
        return "paid"

    tool = at_most_once(mail_async if is_async else mail)

    async def setup(runtime):
        await chat_with(runtime, build, pay, tool)

    async def scenario(runtime, cluster):
        mails.clear()
        text = plan("mail", [call("pay")], [call(tool.__name__, to="bob")])
        await as_job(Conversation(runtime, "shop", "ann"), text)

    def check(outcome):
        assert (len(outcome.effects["pay"]), mails) == (1, ["bob"])

    if is_async:
        await crash_test(setup, scenario, only="kill@after-effect-1", check=check)
    await crash_test(setup, scenario, only="kill@after-effect-2", check=check)
    assert results == ["paid", UNKNOWN_OUTCOME]


@pytest.mark.parametrize("build", [shops.pydantic_ai, shops.langgraph])
@pytest.mark.parametrize(("first", "second"), [(as_job, as_job), (as_job, as_call), (as_call, as_job)])
async def test_marked_tool_runs_again_for_its_answer_but_not_after_its_error(
    there, log, results, caplog, *, build, first, second
):
    @at_most_once
    async def mail() -> str:
        """Sends a mail."""
        await ask("Send it?", kind="approval")
        log.add("mailed")
        raise ValueError("the server is down")

    chat = await chat_with(there, build, mail)
    [request] = (await as_job(chat, plan("mail", [call("mail")]))).requests
    with pytest.raises(Exception, match="is down"):
        await first(chat, answers={request.id: True})
    with pytest.raises(InvalidAnswerError):
        await chat.send(answers={request.id: False})
    await second(chat, answers={request.id: True})
    assert (log.lines().count("mailed"), results, caplog.text.count(SKIPS_MAIL)) == (1, [UNKNOWN_OUTCOME], 1)


@pytest.mark.parametrize("build", [shops.pydantic_ai, shops.langgraph])
async def test_turn_is_kept_once_a_marked_tool_has_begun(there, build):
    @at_most_once
    async def mail() -> str:
        """Sends a mail."""
        raise ValueError("the server is down")

    chat = await chat_with(there, build, mail, keep_failed=True)
    await failed(chat, plan("mail", [call("mail")]))
    assert (await as_job(chat, plan("next"))).text == "Heard mail next"


each_recordable = pytest.mark.parametrize("build", [build for build in FRAMEWORKS if build is not shops.langgraph])
BEGUN = "[The tool mail has begun, and its outcome is unknown.]"


async def function_with(runtime, build, tool):
    build([])  # imports the framework, which is not recorded if the function does that
    await host(runtime, partial(run_unhosted, build, [tool]), name="shop", adapter=FunctionAdapter)
    return Conversation(runtime, "shop", "ann")


async def lines_in(chat):
    return [message.text for message in (await chat.history())[1].messages]


@each_recordable
async def test_stopped_function_names_a_marked_tool_that_has_begun(there, log, build):
    @at_most_once
    async def mail() -> str:
        """Sends a mail."""
        log.add("mailed")
        await asyncio.Event().wait()

    chat = await function_with(there, build, mail)
    turn = await chat.submit(plan("mail", [call("mail")]))
    await eventually(lambda: "mailed" in log.lines())
    await turn.cancel(keep=True)
    assert await lines_in(chat) == [BEGUN]


@pytest.mark.parametrize("attempts", [1, 2], ids=["from the journal", "skipped by a retry"])
async def test_failed_function_names_a_marked_tool_that_was_cut_off(there, attempts):
    @at_most_once
    async def mail() -> str:
        await asyncio.Event().wait()

    chat = await function_with(there, shops.agentchat, mail)
    retry = Retry(attempts=attempts, backoff_s=0.01)
    turn = await chat.submit(plan("mail", [call("mail")], fail=True), retry=retry, attempt_timeout_s=1)
    with pytest.raises(Exception, match=r"(?i)time|is down"):
        await turn.result()
    await turn.cancel(keep=True)
    assert await lines_in(chat) == [BEGUN]


async def test_paused_function_does_not_name_the_marked_tool_that_asks(there):
    @at_most_once
    async def mail() -> str:
        return await ask("Send it?")

    chat = await function_with(there, shops.agentchat, mail)
    assert (await as_job(chat, plan("mail", [call("mail")]))).requests
    assert await lines_in(chat) == []


@each_recordable
async def test_function_does_not_name_a_failed_call_as_a_success(there, build):
    @at_most_once
    async def mail() -> str:
        """Sends a mail."""
        raise pytest.importorskip("pydantic_ai").ModelRetry("the server has not answered")

    chat = await function_with(there, build, mail)
    await (await failed(chat, plan("mail", [call("mail")], fail=True))).cancel(keep=True)
    assert await lines_in(chat) == ["[The tool mail has run and failed.]"]


@each_framework
async def test_marked_tool_that_has_finished_in_a_subagent_is_replayed_with_its_result(there, log, results, build):
    seen = []

    @at_most_once
    async def mail() -> str:
        """Sends a mail."""
        log.add("mailed")
        return "sent"

    async def delegate() -> str:
        """Runs a subagent."""
        await run_unhosted(build, [mail], plan("inner", [call("mail")], fail=True))
        seen.extend(results)
        return "done"

    def build_caller(tools):
        agent = build(tools)
        if build is shops.openai_agents:  # which would make the subagent's failure the tool's result
            agent.tools = [pytest.importorskip("agents").function_tool(delegate, failure_error_function=None)]
        return agent

    turn = await failed(await chat_with(there, build_caller, delegate), plan("outer", [call("delegate")], fail=True))
    log.add("repaired")
    await retried(turn)
    assert (log.lines().count("mailed"), seen) == (1, ["sent"])


async def test_marked_helper_serves_a_whole_call_and_is_not_repeated_for_a_later_ask(there, caplog):
    mails = []

    @at_most_once
    async def mail(to):
        mails.append(to)

    async def invite() -> str:
        await mail("bob")
        await mail("eve")
        return await ask("Anybody else?")

    chat = await chat_with(there, shops.pydantic_ai, invite)
    [request] = (await as_job(chat, plan("invite", [call("invite")]))).requests
    await as_job(chat, answers={request.id: "No"})
    assert (mails, [text.partition(" in ")[0] for text in caplog.messages]) == (["bob", "eve"], [SKIPS_MAIL] * 2)


async def test_marked_tool_warns_once_where_nothing_is_stored(there, caplog):
    @at_most_once
    def mail() -> str:
        return "<sent>"

    chat = await chat_with(there, shops.pydantic_ai, mail)
    assert (await as_call(chat, plan("mail", [call("mail")], [call("mail")]))).text == "Heard mail <sent> <sent>"
    assert mail() == "<sent>"
    assert (caplog.text.count("use submit"), caplog.text.count("outside a recorded tool call")) == (1, 1)


async def test_each_skipped_call_is_logged_with_its_turn(there, caplog):
    @at_most_once
    async def mail() -> str:
        raise ValueError("the server is down")

    chat = await chat_with(there, shops.pydantic_ai, mail)
    for turn_id in ("m1", "m2"):
        await retried(await failed(chat, plan("mail", [call("mail")]), turn_id=turn_id))
        assert caplog.text.count(f"{SKIPS_MAIL} in turn '{turn_id}' of shop/ann") == 1


async def test_host_refuses_each_tool_that_was_registered_before_it_was_marked(there):
    agent, delegate = shops.pydantic_ai([]), shops.pydantic_ai([])

    @at_most_once
    @agent.tool_plain
    async def mail() -> str:
        return "sent"

    @at_most_once
    @delegate.tool_plain
    def fax() -> str:
        return "sent"

    @agent.tool_plain
    @at_most_once
    async def pass_on() -> str:
        return (await delegate.run("Send a fax.")).output

    with pytest.raises(TypeError, match=r"'mail' would run twice despite @at_most_once.*'fax' would") as refusal:
        await host(there, agent, name="shop")
    assert "pass_on" not in str(refusal.value)


async def test_swapped_tool_that_the_host_cannot_see_is_refused_before_it_runs(there):
    toolset, sent = pytest.importorskip("pydantic_ai").FunctionToolset(), []

    @at_most_once
    @toolset.tool_plain
    async def mail() -> None:
        sent.append("mail")

    chat = await chat_with(there, shops.pydantic_ai, options=lambda _: {"toolsets": [toolset]})
    with pytest.raises(TypeError, match="'mail' would run twice"):
        await chat.send(plan("mail", [call("mail")]))
    assert not sent


async def test_agent_may_have_a_function_with_and_without_its_mark(there):
    async def mail() -> str:
        return "<sent>"

    once = pytest.importorskip("pydantic_ai").Tool(at_most_once(mail), name="once")
    chat = await chat_with(there, shops.pydantic_ai, mail, once)
    assert (await chat.send(plan("hi", [call("mail"), call("once")]))).text == "Heard hi <sent> <sent>"


def look_up() -> str:
    """Looks something up."""
    return "found"


async def test_function_may_serve_unmarked_if_its_wrapper_has_another_name(there):
    await host(there, shops.pydantic_ai([at_most_once(look_up)]), name="careful")
    chat = await chat_with(there, shops.pydantic_ai, look_up)
    assert (await chat.send(plan("look", [call("look_up")]))).text == "Heard look"


@pytest.mark.parametrize(
    ("module", "decorator"),
    [
        ("pydantic_ai", "Tool"),
        ("agents", "function_tool"),
        ("langchain_core.tools", "tool"),
        ("agent_framework", "tool"),
    ],
)
def test_decorator_refuses_a_frameworks_tool(module, decorator):
    with pytest.raises(TypeError, match="directly above the def"):
        at_most_once(getattr(pytest.importorskip(module), decorator)(look_up))
