"""Turns of hosted Agent Framework agents are atomic, isolated, limited and deduplicated."""

import asyncio
import datetime as dt

import pytest
from pydantic import BaseModel, Field

pytest.importorskip("agent_framework_orchestrations")

from agent_framework import Agent, Content, FunctionInvocationContext, Message, tool
from agent_framework.orchestrations import SequentialBuilder

from examples.agent_framework_workflow.scripted import ScriptedClient
from tests.support.clusters import eventually, within
from zmqagents import BackpressureError, Retry, SerializationError
from zmqagents.agent_framework import RemoteAgent, current_turn, host

pytestmark = pytest.mark.integration

CALL = Content.from_function_call(call_id="1", name="refund", arguments="{}")


class Model(ScriptedClient):
    """Raises the answers that are exceptions, and never gives those that are None."""

    async def _whole(self, answer):
        if isinstance(answer, Exception):
            raise answer
        return await (asyncio.Event().wait() if answer is None else super()._whole(answer))

    async def _words(self, answer):
        await self._whole(answer)
        async for word in super()._words(answer):
            yield word

    @property
    def heard(self):
        return [message.text for message in self.asked[-1][0]]


def workflow(model, **options):
    return SequentialBuilder(participants=[Agent(model, name="clerk", **options)]).build().as_agent(name="desk")


def agent(model, **options):
    return Agent(model, name="desk", **options)


def refund() -> str:
    return current_turn().id


@pytest.mark.parametrize("is_streamed", [False, True])
async def test_callers_session_gets_the_changes_of_a_failed_run(there, here, is_streamed):
    remote_model, local_model = (Model(CALL, ConnectionError(), "Paid.") for _ in range(2))
    await host(there, agent(remote_model, tools=[tool(lambda: "paid", name="refund")]))
    for desk in RemoteAgent(here, "desk"), agent(local_model, tools=[tool(lambda: "paid", name="refund")]):
        session = desk.create_session()
        failing = desk.run("Pay", session=session, stream=is_streamed)
        with pytest.raises(ConnectionError):
            await within(failing.get_final_response() if is_streamed else failing)
        await within(desk.run("Again", session=session))
    assert remote_model.heard == local_model.heard == ["Pay", "", "", "Again"]


@pytest.mark.filterwarnings("ignore:AgentSession state value")
async def test_session_refuses_a_run_after_changes_that_cannot_be_sent(there, here):
    def refund(context: FunctionInvocationContext) -> str:
        context.session.state["connection"] = object()
        return "paid"

    await host(there, agent(Model(CALL, ConnectionError()), tools=[refund]))
    remote = RemoteAgent(here, "desk")
    session = remote.create_session()
    with pytest.raises(ConnectionError):
        await within(remote.run("Pay", session=session))
    with pytest.raises(SerializationError, match="new session"):
        await within(remote.run("Again", session=session))


@pytest.mark.parametrize(("build", "conversation"), [(agent, "ann"), (workflow, "ann"), (workflow, None)])
async def test_failed_and_cancelled_turns_leave_no_trace_unless_kept(there, here, build, conversation):
    model, untroubled = Model("A", CALL, ConnectionError(), CALL, None, "B"), Model("A", "B")
    await host(there, lambda: build(model, tools=[refund]), per_process=1, keep_failed=False)
    remote, local = RemoteAgent(here, "desk", conversation=conversation), build(untroubled)
    session, local_session = remote.create_session(), local.create_session()
    await within(remote.run("one", session=session))
    with pytest.raises(ConnectionError):
        await within(remote.run("fail", session=session))
    turn = asyncio.ensure_future(remote.run("wait", session=session))
    await eventually(lambda: len(model.asked) == 5)
    turn.cancel()
    await within(remote.run("two", session=session))
    for text in ("one", "two"):
        await local.run(text, session=local_session)
    assert model.heard == untroubled.heard


async def test_approval_is_still_pending_after_a_failed_attempt(there, here):
    model = Model(CALL, ConnectionError(), "Refunded.")
    await host(there, lambda: workflow(model, tools=[tool(approval_mode="always_require")(refund)]))
    ann = RemoteAgent(here, "desk", conversation="ann")
    [request] = (await within(ann.run("Refund it."))).user_input_requests
    approval = Message("user", [request.to_function_approval_response(approved=True)])
    job = await ann.submit(approval, retry=Retry(attempts=2, backoff_s=0.01))
    assert (await within(job.result())).text == "Refunded."


async def test_job_is_retried_under_its_id_and_its_conversation_outlives_the_host(cluster, there, here, store):
    model = Model(CALL, ConnectionError(), CALL, "It is done.", "Bye.")
    await host(there, agent(model, tools=[refund]))
    ann, retry = RemoteAgent(here, "desk", conversation="ann"), Retry(on=ConnectionError, backoff_s=0.01)
    jobs = await asyncio.gather(*(ann.submit("Refund it.", turn_id="t", retry=retry) for _ in range(2)))
    assert (await within(jobs[1].result())).text == "It is done."
    assert [model.asked[number][0][-1].contents[0].result for number in (1, 3)] == ["t", "t"]
    rejoined = RemoteAgent(await cluster.host(), "desk", conversation="ann").job("t")
    assert "".join([part.message.text async for part in rejoined.parts()]) == "It is done."
    await within(there.close())
    await host(await cluster.host(state=store), agent(model))
    for _ in range(2):
        assert (await within(ann.with_turn_id("u").run("Thanks."))).text == "Bye."
    history = (await ann.fetch_session()).state["in_memory"]["messages"]
    assert [one.text for one in history if one.text] == ["Refund it.", "It is done.", "Thanks.", "Bye."]
    await ann.forget()
    assert (await ann.fetch_session()).state == {}


async def test_sessions_and_conversations_share_one_limit(there, here):
    model = Model(None)
    await host(there, agent(model), per_cluster=2, max_queued=0)
    turns = []
    for conversation, refused in (("ann", "ann"), (None, "bob")):
        turns.append(asyncio.ensure_future(RemoteAgent(here, "desk", conversation=conversation).run("wait")))
        await eventually(lambda: len(model.asked) == len(turns))
        with pytest.raises(BackpressureError):
            await within(RemoteAgent(here, "desk", conversation=refused).run("one"))
    for turn in turns:
        turn.cancel()


async def test_workflow_that_conversations_would_share_is_refused(there, here):
    shared = workflow(Model("A")).as_tool()
    with pytest.raises(TypeError, match="can't share"):
        await host(there, agent(Model("B"), tools=[shared]))
    await host(there, lambda: agent(Model("B"), tools=[shared]))
    await within(RemoteAgent(here, "desk").run("one"))
    with pytest.raises(TypeError, match="can't share"):
        await within(RemoteAgent(here, "desk").run("two"))


class Rating(BaseModel):
    level: str = Field("low", alias="riskLevel")


async def test_pictures_properties_and_the_agents_own_format_cross(there, here):
    model = Model('{"riskLevel": "high"}')
    await host(there, agent(model, default_options={"response_format": Rating}))
    properties = {"day": dt.date(2020, 1, 2), "raw": b"\xff", "box": (1, 2)}
    sent = Message(
        "user", ["What is it?", Content.from_data(b"\x89PNG", "image/png")], additional_properties=properties
    )
    stream = RemoteAgent(here, "desk", conversation="ann").run(sent, stream=True)
    assert (await within(stream.get_final_response())).value == Rating(riskLevel="high")
    [seen], _ = model.asked[0]
    assert (seen.contents, seen.additional_properties) == (sent.contents, properties)


async def test_job_needs_a_named_conversation(cluster):
    with pytest.raises(ValueError, match="conversation="):
        await RemoteAgent(cluster.make(), "desk").submit("one")
