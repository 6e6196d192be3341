"""An id, a key or a name may be of a subclass of ``str``, as LangChain's ``message.text`` is."""

import pytest
from autogen_core import AgentId, BaseAgent, TopicId, TypePrefixSubscription, TypeSubscription

from tests.support.clusters import eventually
from zmqagents import User, current_user, durable_sleep, patched, step, wait_for_signal
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host, recorded


class Text(str):
    __slots__ = ()

    def __repr__(self):  # as ``numpy.str_`` has one
        return f"Text({super().__repr__()})"


CLERK = AgentId(Text("clerk"), Text("ann"))
ANN, BOB = User(Text("ann")), User(Text("bob"), groups={Text("managers")})
received = []


class Clerk(BaseAgent):
    async def on_message_impl(self, message, ctx):
        received.append(message)
        if message == "publish":
            await self.publish_message("note", TopicId(Text("notes"), Text("bob")))
        if message == "work":
            await step(Text("count"), int)
            await durable_sleep(Text("pause"), 1)
            await patched(Text("new"), replaces=[Text("old")])
            await self.runtime.submit("child", CLERK, job_id=Text("child"))
            return await wait_for_signal(Text("go"), approvers=Text("managers"), text=Text("Go?"))
        return current_user() and str(current_user().id)

    async def save_state(self):
        return {"count": len(set(received))}

    async def load_state(self, state):
        pass


async def note_end(ended):
    received.append(ended.turn_id)


async def greet() -> str:
    return "Hello"


async def desk(text: str) -> str:
    await step(Text("count"), int)
    await recorded(Text("greeting"), greet)
    return str(await ask(Text("Pay?"), kind="approval", tool=Text("pay"), approvers=Text("managers")))


@pytest.fixture(params=["host", "caller"])
async def runtime(request, wired, tmp_path):
    received.clear()
    settings = {"cluster": Text(wired.name)}
    worker = wired.make(**settings, instance_id=Text("worker"), state=f"sqlite:{tmp_path}/state.db?synchronous=normal")
    await Clerk.register(worker, Text("clerk"), lambda: Clerk("Notes messages"))
    await worker.add_subscription(TypeSubscription(Text("notes"), Text("clerk"), id=Text("all notes")))
    await worker.add_subscription(TypePrefixSubscription(Text("news"), Text("clerk")))
    await host(worker, desk, name=Text("desk"), adapter=FunctionAdapter, on_turn_ended=note_end)
    await worker.start()
    return worker if request.param == "host" else await wired.host(**settings)


async def test_call_is_recognized_by_its_plain_id(runtime):
    for kind in (Text, str):
        assert await runtime.send_message("call", CLERK, sender=CLERK, message_id=kind("1"), user=kind("ann")) == "ann"
    assert received == ["call"]


@pytest.mark.parametrize("durable", [False, True])
async def test_event_arrives_and_leads_to_another(runtime, durable):
    topic = TopicId(Text("notes"), Text("ann"))
    await runtime.publish_message("publish", topic, sender=AgentId("a", "b"), message_id=Text("1"), durable=durable)
    await eventually(lambda: received == ["publish", "note"])


async def test_durable_event_is_recognized_by_its_plain_id(runtime):
    for kind in (Text, str):
        await runtime.publish_message("note", TopicId(kind("notes"), kind("ann")), message_id=kind("1"), durable=True)
    await runtime.publish_message("end", TopicId("notes", "ann"), durable=True)

    await eventually(lambda: "end" in received)
    assert received == ["note", "end"]


async def test_job_takes_steps_and_signals(runtime):
    job = await runtime.submit("work", CLERK, job_id=Text("1"), sender=CLERK, user=ANN)
    await eventually(lambda: "child" in received)
    await runtime.job(CLERK, Text("1")).signal(Text("go"), "yes", signal_id=Text("1"), user=BOB)

    assert await job.result() == "yes"
    assert {listed.id async for listed in runtime.jobs(CLERK, state=Text("succeeded"))} == {"1", "child"}
    assert await job.retry(from_step=Text("count"), force=True)


async def test_reminder_fires_or_is_cancelled(runtime):
    await runtime.remind(CLERK, "daily", name=Text("daily"), cron=Text("0 9 * * *"), timezone=Text("UTC"))
    await runtime.remind(CLERK, "soon", name=Text("soon"), in_s=1)

    assert await runtime.cancel_reminder(CLERK, Text("daily"))
    await eventually(lambda: received == ["soon"])


async def test_turn_asks_and_continues(runtime):
    chat = Conversation(runtime, Text("desk"), Text("ann"))
    await chat.submit(Text("Hello"), turn_id=Text("1"), user=ANN)
    [request] = (await chat.turn(Text("1")).result()).requests

    assert (await chat.send(answers={Text(request.id): True}, turn_id=Text("2"), user=BOB)).text == "True"
    assert {entry.turn_id for entry in await chat.history()} == {"1", "2"}
    await eventually(lambda: set(received) == {"1", "2"})


async def test_conversation_takes_labels(runtime):
    chat = Conversation(runtime, Text("desk"), Text("ann"))
    await chat.send(Text("Hello"), context={Text("page"): Text("cart")}, turn_id=Text("1"), user=ANN)
    await chat.update(title=Text("Tea"), metadata={Text("shop"): Text("Berlin")})

    labels = await chat.labels()
    assert (labels.title, labels.metadata) == ("Tea", {"shop": "Berlin"})
