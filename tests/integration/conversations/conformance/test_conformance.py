"""What a conversation guarantees, in every framework. The agents run in other processes; see script.py."""

import asyncio
import itertools
import re
import sys
import uuid

import psutil
import pytest
import pytest_asyncio

from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.histories import outlines
from tests.support.cache import mcp_2
from tests.support.clusters import eventually, new_cluster, within
from tests.support.processes import programs
from zmqagents import InvalidAnswerError, JobCancelledError, JobError, ReplaceRefusedError, Retry
from zmqagents.conversations import Conversation, InputRequiredError, TextDelta, ToolCall, ToolResult

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

FRAMEWORKS = ["agentchat", "agent_framework", "langgraph", "openai_agents", "pydantic_ai"]


class Deployment:
    """A host of the agents with a store, and a caller in this process."""

    def __init__(self, forker, cluster, folder):
        self._forker, self._cluster, self._folder = forker, cluster, folder
        self._pid = self.caller = None

    async def start(self, *, has_mcp=False):
        self.caller = self.caller or await self._cluster.host()
        settings = {"cluster": self._cluster.name, "discovery": "none", "listen": "loopback"}
        settings |= {"seeds": self._cluster.endpoints(), "state": f"sqlite:///{self._folder}/state.db"}
        self._pid = await self._forker.ask("fork", settings=settings, logs=str(self._folder), has_mcp=has_mcp)
        await within(self.caller.wait_for_agents("plain"))

    async def kill(self):
        if self._pid is not None:
            pid, self._pid = self._pid, None
            await self._forker.ask("kill", pid=pid)

    async def restart_host(self):
        await self.kill()
        await eventually(lambda: not self.caller.peers())
        await self.start()

    async def restart_everything(self):
        await self.kill()
        await self.caller.close()
        self.caller = None
        await self.start()

    def chat(self, name="plain", key=None):
        return Conversation(self.caller, name, key or uuid.uuid4().hex)

    def log(self, chat):
        return Log(self._folder / chat.id)


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=FRAMEWORKS)
async def forker(request):
    # Agent Framework's MCP tools need SDK 2, and AutoGen's need SDK 1.
    prefix = ["env", f"PYTHONPATH={mcp_2()}"] if request.param == "agent_framework" else ()
    async with programs() as launch:
        program = await launch("framework_hosts", prefix=prefix, framework=request.param)
        program.framework = request.param
        yield program


@pytest_asyncio.fixture(loop_scope="module")
async def stopped(forker, tmp_path):
    async with new_cluster() as cluster:
        deployment = Deployment(forker, cluster, tmp_path)
        yield deployment
        await deployment.kill()
    sys.stderr.write(forker.stderr)  # shown if the test has failed


@pytest_asyncio.fixture(loop_scope="module")
async def deployment(stopped):
    await stopped.start()
    return stopped


def work(key, after=""):
    return call("work", key=key, after=after)


async def said(chat, text):
    return (await within(chat.send(text))).text


async def response_to(submitting):
    return await within((await submitting).result())


async def parts_of(turn):
    """What a screen shows at the end: a restart clears it."""
    shown = []
    async for part in turn.parts():
        shown = [*([] if part.restarted else shown), part.message]
    return shown


def text_of(parts):
    return "".join(part.text for part in parts if isinstance(part, TextDelta))


@pytest.mark.parametrize("name", ["plain", "shared"])
async def test_conversations_have_their_own_history_across_a_restart(deployment, name):
    ann, bob = deployment.chat(name, "ann"), deployment.chat(name, "bob")
    first = await asyncio.gather(said(ann, plan("a1", [work("x")])), said(bob, plan("b1")))
    assert first == ["Heard a1 <x>", "Heard b1"]
    assert (await response_to(ann.submit(plan("a2")))).text == "Heard a1 a2"

    await deployment.restart_everything()

    ann, bob = deployment.chat(name, "ann"), deployment.chat(name, "bob")
    assert [await said(bob, plan("b2")), await said(ann, plan("a3"))] == ["Heard b1 b2", "Heard a1 a2 a3"]
    history = await bob.history()
    assert [(entry.role, entry.text) for entry in history[-2:]] == [("user", plan("b2")), ("assistant", "Heard b1 b2")]


async def test_retry_of_a_failed_turn_repeats_only_the_failed_call(deployment):
    chat = deployment.chat()
    await said(chat, plan("one"))
    turn = await chat.submit(plan("two", [work("a")], fail=True), retry=Retry(attempts=1))
    with pytest.raises(Exception, match="the model is down"):
        await within(turn.result())

    deployment.log(chat).add("repaired")
    assert await turn.retry()

    assert (await within(turn.result())).text == "Heard one two <a>"
    lines = deployment.log(chat).lines()
    assert [lines.count(line) for line in ("model two 0", "start a", "model two 1")] == [1, 1, 2]


async def test_parts_arrive_while_the_model_streams_and_tools_run_in_parallel(deployment):
    chat, parts = deployment.chat(), []

    async def read():
        async for part in chat.stream(plan("one", [work("a", after="start b"), work("b", after="start a")], hold=1)):
            parts.append(part)
            if part == TextDelta("Heard "):
                deployment.log(chat).add("go")

    await within(read())

    assert text_of(parts) == parts[-1].text == "Heard one <a> <b>"
    calls = {part.id: part for part in parts if isinstance(part, ToolCall)}
    results = [part for part in parts if isinstance(part, ToolResult)]
    pairs = [(result.name, calls[result.id].arguments["key"], result.result) for result in results]
    assert sorted(pairs) == [("work", "a", "<a>"), ("work", "b", "<b>")]


async def test_structured_output_arrives_as_json(deployment):
    chat = deployment.chat("structured")
    assert (await within(chat.send(plan("one")))).output == {"heard": ["one"]}
    assert (await response_to(chat.submit(plan("two")))).output == {"heard": ["one", "two"]}


async def test_cancelled_turn_stops_its_tools_and_harms_no_other(deployment):
    chat, other = deployment.chat(), deployment.chat()
    await said(chat, plan("one"))
    turn = await chat.submit(plan("two", [work("a", after="never"), work("b", after="never")]))
    beside = await other.submit(plan("other", [work("c", after="go")]))
    log = deployment.log(chat)
    await eventually(lambda: {"start a", "start b"} <= set(log.lines()) and "start c" in deployment.log(other).lines())

    assert await turn.cancel(keep=False)

    await eventually(lambda: {"cancelled a", "cancelled b"} <= set(log.lines()))
    with pytest.raises(JobCancelledError):
        await within(turn.result())
    deployment.log(other).add("go")
    assert (await within(beside.result())).text == "Heard other <c>"
    assert await said(chat, plan("three")) == "Heard one three"
    assert "model two 1" not in log.lines()


async def test_mcp_server_serves_a_turn_does_not_defeat_a_cancel_and_is_closed(stopped, forker):
    await stopped.start(has_mcp=True)
    chat, stock = stopped.chat("with_mcp"), call("stock", item="tea")
    first = await response_to(chat.submit(plan("one", [stock])))
    server = int(re.fullmatch(r"Heard one <tea (\d+)>", first.text)[1])

    turn = await chat.submit(plan("two", [stock], [work("pay", after="never")]))
    await eventually(lambda: "start pay" in stopped.log(chat).lines())
    await turn.cancel(keep=False)
    await eventually(lambda: "cancelled pay" in stopped.log(chat).lines())

    assert await said(chat, plan("three")) == "Heard one three"
    await chat.delete()
    if forker.framework == "openai_agents":  # the application has opened this server
        assert psutil.pid_exists(server)
    else:
        await eventually(lambda: len(psutil.Process(forker.pid).children(recursive=True)) == 1)


async def test_approvals_survive_a_restart_of_everything_and_a_kill_after_the_tool(deployment):
    chat = deployment.chat(key="ann")
    refunds = [call("refund", order=7), call("refund", order=8)]
    asked = (await response_to(chat.submit(plan("one", [work("a")], refunds, hold=2)))).requests
    assert sorted((one.kind, one.tool, one.arguments["order"]) for one in asked) == [
        ("approval", "refund", 7),
        ("approval", "refund", 8),
    ]

    await deployment.restart_everything()
    chat = deployment.chat(key="ann")
    log = deployment.log(chat)
    assert await chat.pending() == list(asked)
    with pytest.raises(InputRequiredError):
        await said(chat, plan("too early"))
    turn = await chat.answer({one.id: one.arguments["order"] == 7 for one in asked})
    await eventually(lambda: "model one 2" in log.lines())
    await deployment.restart_host()
    log.add("go")

    assert (await within(turn.result())).text == "Heard one <a> <refunded 7>"
    calls = [line for line in log.lines() if line.startswith(("model", "start", "refund"))]
    assert calls == ["model one 0", "start a", "model one 1", "refund 7", "model one 2", "model one 2"]
    assert await said(chat, plan("two")) == "Heard one two"


async def answer_as(how, chat, answers):
    return await (within(chat.send(answers=answers)) if how == "call" else response_to(chat.answer(answers)))


async def test_answer_after_a_failed_answer_and_a_kill_repeats_no_tool_and_cannot_contradict_one(deployment):
    async def fail(way):
        chat = deployment.chat()
        [request] = (await chat.send(plan("one", [call("refund", order=7)], [work("a")], fail=True))).requests
        for how in way[:-1]:
            with pytest.raises(Exception, match="the model is down"):
                await answer_as(how, chat, {request.id: True})
        return chat, request.id

    async def finish(way, chat, request_id):
        log = deployment.log(chat)
        log.add("repaired")
        with pytest.raises(InvalidAnswerError, match=r"give the same answers.*dismiss\(\), which keeps"):
            await answer_as(way[-1], chat, {request_id: False})
        with pytest.raises(ReplaceRefusedError, match="force=True"):
            await chat.send(plan("two"), replaces=(await chat.history())[0].turn_id)
        response = await answer_as(way[-1], chat, {request_id: True})
        return response.text, [line for line in log.lines() if line.startswith(("refund", "start", "model one 1"))]

    ways = list(itertools.product(["job", "call"], repeat=3))
    failed = await within(asyncio.gather(*map(fail, ways)))
    await deployment.restart_host()
    outcomes = await within(asyncio.gather(*(finish(way, *one) for way, one in zip(ways, failed, strict=True))))

    expected = "Heard one <a> <refunded 7>", ["refund 7", "model one 1", "start a"]
    assert dict(zip(ways, outcomes, strict=True)) == dict.fromkeys(ways, expected)


async def test_answer_continues_a_cancelled_one_and_a_rejection_without_tools_can_be_changed(deployment):
    chat = deployment.chat()
    log = deployment.log(chat)
    [request] = (await chat.send(plan("one", [work("a")], [call("refund", order=7)], hold=2))).requests
    for count, is_approved in enumerate([False, True], 1):
        turn = await chat.answer({request.id: is_approved})
        await eventually(lambda count=count: log.lines().count("model one 2") == count)
        assert await turn.cancel()
    log.add("go")

    turn = await chat.answer({request.id: True})

    assert (await within(turn.result())).text == "Heard one <a> <refunded 7>"
    assert [line for line in log.lines() if line.startswith(("refund", "start"))] == ["start a", "refund 7"]
    assert [part.result for part in await parts_of(turn) if isinstance(part, ToolResult)] == ["<refunded 7>"]


async def test_dismissed_approval_leaves_no_trace_in_the_models_history(deployment):
    chat = deployment.chat()
    await said(chat, plan("one"))
    assert (await within(chat.send(plan("two", [call("refund", order=7)])))).requests
    assert await chat.dismiss()
    assert await said(chat, plan("three")) == "Heard one three"


async def test_turn_is_not_redone_from_a_step_even_if_it_is_a_plain_string(deployment):
    turn = await deployment.chat().submit(plan("one", [work("a")]), turn_id="m1")
    await within(turn.result())
    job = await turn.job()
    plain = await deployment.caller.submit(plan("two", [work("b")]), job.agent, job_id="m2")
    await within(plain.result())
    for one in (job, plain):
        with pytest.raises(JobError, match=f"replaces='{one.id}'"):
            await one.retry(from_step=(await one.steps())[0].name, force=True)


async def test_last_turn_is_replaced_after_and_through_a_kill(deployment):
    chat = deployment.chat()
    log = deployment.log(chat)
    await said(chat, plan("one"))
    await response_to(chat.submit(plan("two", [work("a")]), turn_id="m2"))
    await deployment.restart_host()
    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await chat.submit(plan("three"), replaces="m2")

    turn = await chat.submit(plan("three", [work("b")], hold=1), replaces="m2", force=True)
    await eventually(lambda: "model three 1" in log.lines())
    await deployment.restart_host()
    log.add("go")

    assert (await within(turn.result())).text == "Heard one three <b>"
    assert log.lines().count("start b") == 1
    assert (await within(chat.send(plan("four"), replaces=turn.id, force=True))).text == "Heard one four"


async def test_history_has_the_same_messages_after_a_kill_as_without_one(deployment):
    def message(hold=None, after=""):
        return plan("one", [work("a")], [work("b", after)], hold=hold, talks=True)

    stuck = {"model one 1": message(hold=1), "start b": message(after="go"), "model one 2": message(hold=2)}
    undisturbed, chats = deployment.chat(), {line: deployment.chat() for line in stuck}
    await said(undisturbed, message())
    turns = [await chats[line].submit(text) for line, text in stuck.items()]
    await eventually(lambda: all(line in deployment.log(chat).lines() for line, chat in chats.items()))
    await deployment.kill()
    for chat in chats.values():
        deployment.log(chat).add("go")
    await deployment.restart_host()
    await within(asyncio.gather(*(turn.result() for turn in turns)))

    for chat in (undisturbed, *chats.values()):
        assert await outlines(chat) == [["Round 0.", "work: <a>", "Round 1.", "work: <b>", "Heard one <a> <b>"]]


CALLS = ["model one 0", "start a", "model one 1", "broken", "model one 2", "start b", "start c", "model one 3"]
IN_FLIGHT = [line for line in CALLS if line not in ("broken", "start b")]


class InterruptedTurn:
    """A turn that makes all CALLS, of which one waits for the gate "go"."""

    def __init__(self, deployment, in_flight):
        self.chat, self.in_flight = deployment.chat(), in_flight
        self.log = deployment.log(self.chat)

    async def start(self):
        a, c = (work(key, after="go" if self.in_flight == f"start {key}" else "") for key in "ac")
        b = work("b", after="finish b" if self.in_flight == "start c" else "")
        hold = int(self.in_flight[-1]) if self.in_flight.startswith("model") else None
        await said(self.chat, plan("zero"))
        self.turn = await self.chat.submit(plan("one", [a], [call("broken")], [b, c], hold=hold))
        await eventually(lambda: self.in_flight in self.log.lines())
        if self.in_flight == "start c":  # its sibling finishes
            job = await self.turn.job()
            count = len(await job.steps())
            self.log.add("finish b")
            while len(await job.steps()) == count:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def check(self):
        assert (await self.turn.result()).text == "Heard zero one <a> <b> <c>"
        lines = self.log.lines()
        assert {line: lines.count(line) for line in CALLS} == dict.fromkeys(CALLS, 1) | {self.in_flight: 2}
        parts = await parts_of(self.turn)
        assert text_of(parts) == "Heard zero one <a> <b> <c>"
        assert sum(isinstance(part, ToolCall) for part in parts) == 4
        assert sum(isinstance(part, ToolResult) for part in parts) == 4
        assert await said(self.chat, plan("two")) == "Heard zero one two"


async def kill_during(deployment, calls):
    turns = [InterruptedTurn(deployment, in_flight) for in_flight in calls]
    await within(asyncio.gather(*(turn.start() for turn in turns)))
    await deployment.kill()
    for turn in turns:
        turn.log.add("go")
    await deployment.restart_host()
    for turn in turns:
        await within(turn.check())


async def test_kill_after_each_call_repeats_only_the_call_in_flight(deployment):
    await kill_during(deployment, IN_FLIGHT)


@pytest.mark.soak
@pytest.mark.parametrize("in_flight", IN_FLIGHT)
async def test_kill_of_a_lone_turn_repeats_only_the_call_in_flight(deployment, in_flight):
    await kill_during(deployment, [in_flight])


@pytest.mark.soak
async def test_turn_finishes_when_its_host_is_killed_in_every_tool(deployment):
    chat, keys = deployment.chat(), "abcdef"
    log = deployment.log(chat)
    turn = await chat.submit(plan("one", *([work(key, after=f"go {key}")] for key in keys)))
    for key in keys:
        await eventually(lambda key=key: f"start {key}" in log.lines())
        await deployment.kill()
        log.add(f"go {key}")
        await deployment.restart_host()

    assert (await within(turn.result())).text == "Heard one <a> <b> <c> <d> <e> <f>"
    calls = [line for line in log.lines() if line.startswith(("model", "end"))]
    assert calls == [line for n, key in enumerate(keys) for line in (f"model one {n}", f"end {key}")] + ["model one 6"]
