"""Messages for a registered instance wait for its process, although another has an instance of the same type."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler
from autogen_core.exceptions import UndeliverableException

from tests.support.clusters import eventually, within
from zmqagents import CallTimeoutError, RemoteCallError, step, wait_for_signal

GARAGE = AgentId("camera", "garage")


class Camera(RoutedAgent):
    def __init__(self):
        super().__init__("Takes pictures")
        self.seen = []

    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        self.seen.append(message)
        return await wait_for_signal("go") if message == "wait" else self.id.key


async def machine(wired, name, camera=None, **settings):
    runtime = wired.make(**settings)
    await (camera or Camera()).register_instance(runtime, AgentId("camera", name))
    await runtime.add_subscription(TypeSubscription("alarms", "camera"))
    await runtime.start()
    return runtime


@pytest.fixture
def state(tmp_path):
    return f"sqlite:{tmp_path / 'state.db'}"


@pytest.fixture(params=["the other machine", "an earlier caller", "a later caller"])
async def caller(request, wired, state):
    """A runtime in a cluster whose garage has just left."""
    door, garage = await machine(wired, "door", state=state), await machine(wired, "garage", state=state)
    earlier = await wired.host()
    assert await earlier.send_message("before", GARAGE) == "garage"
    await garage.stop()
    return {"the other machine": door, "an earlier caller": earlier}.get(request.param) or await wired.host()


async def test_call_event_and_job_wait_for_the_restart(wired, caller, state):
    call = asyncio.create_task(caller.send_message("call", GARAGE))
    job = asyncio.create_task(caller.submit("job", GARAGE))
    await caller.publish_message("event", TopicId("alarms", "garage"))
    await asyncio.sleep(2)
    await machine(wired, "garage", camera := Camera(), state=state)
    assert await within(call) == await within((await job).result()) == "garage"
    await eventually(lambda: sorted(camera.seen) == ["call", "event", "job"])


@pytest.mark.parametrize(("timeout_s", "expected"), [(None, UndeliverableException), (1, CallTimeoutError)])
async def test_call_names_the_instance_that_has_not_returned(wired, caller, timeout_s, expected):
    with pytest.raises(expected, match=r"hosts the instance camera/garage.* until .*, and left") as raised:
        await caller.send_message("call", GARAGE, timeout_s=timeout_s)
    assert raised.value.executed is False
    assert "wait_for_agents" not in str(raised.value)


async def test_instance_that_was_never_registered_gets_autogens_error(wired, caller):
    with pytest.raises(RuntimeError, match=r"was not registered.* registers camera/attic"):
        await caller.send_message("call", AgentId("camera", "attic"))


async def test_event_becomes_a_dead_letter_if_the_instance_stays_away(wired, caller, caplog):
    await caller.publish_message("event", TopicId("alarms", "garage"))
    await eventually(lambda: "did not reach camera/garage" in caplog.text)
    await within(caller.stop_when_idle())


async def test_jobs_and_reminders_are_served_during_a_long_restart(wired, caller, state, caplog):
    waiting, cancelled = [await caller.submit(text, GARAGE) for text in ("wait", "cancelled")]
    result = asyncio.create_task(waiting.result())
    await waiting.signal("go", "signalled")
    assert await cancelled.cancel()
    for name in ("kept", "dropped"):
        await caller.remind(GARAGE, name, in_s=1, name=name)
    assert await caller.cancel_reminder(GARAGE, "dropped")
    assert [reminder.name for reminder in await caller.reminders(GARAGE)] == ["kept"]
    await asyncio.sleep(20)
    assert [(await job.status()).state for job in (waiting, cancelled)] == ["queued", "cancelled"]

    await machine(wired, "garage", camera := Camera(), state=state)

    assert await asyncio.wait_for(result, 2) == "signalled"
    await eventually(lambda: sorted(camera.seen) == ["kept", "wait"])
    assert "no process hosts agent type" not in caplog.text


async def test_absent_instance_can_be_forgotten(caller):
    await caller.remind(GARAGE, "later", in_s=60, name="later")
    await caller.forget(GARAGE)
    assert await caller.reminders(GARAGE) == []


class Guard(RoutedAgent):
    def __init__(self):
        super().__init__("Asks a camera")

    @message_handler
    async def on_place(self, message: str, ctx: MessageContext) -> str:
        return await step("look", self.send_message, "look", AgentId("camera", message))


@pytest.mark.parametrize("has_store", [True, False])
@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_job_waits_while_the_only_process_with_instances_restarts(wired, state, has_store, is_forgotten):
    settings = {"state": state} if has_store else {}
    worker, garage = await wired.host(Guard, state=state), await machine(wired, "garage", **settings)
    await worker.wait_for_agents("camera")
    if is_forgotten:
        await garage.forget(GARAGE)
    await garage.stop()
    job = await worker.submit("garage", AgentId("guard", "default"))
    await asyncio.sleep(60)
    assert (await job.status()).state == "queued"
    await machine(wired, "garage", **settings)
    assert await within(job.result()) == "garage"


@pytest.mark.parametrize("is_remote", [False, True])
async def test_job_fails_if_a_running_process_has_forgotten_the_last_instance(wired, state, is_remote):
    worker = await wired.host(Guard, state=state)
    garage = await wired.host(state=state) if is_remote else worker
    await Camera().register_instance(garage, GARAGE)
    await asyncio.sleep(60)
    await garage.forget(GARAGE)
    job = await worker.submit("garage", AgentId("guard", "default"))
    with pytest.raises(RemoteCallError, match=r"the instance camera/garage .* Register it again"):
        await within(job.result(), 60)


async def test_job_that_calls_a_forgotten_instance_names_the_ways_out(wired, state, caplog):
    worker = await wired.host(Guard, state=state)
    for name in ("garage", "door"):
        await Camera().register_instance(worker, AgentId("camera", name))
    await worker.forget(GARAGE)
    job = await worker.submit("garage", AgentId("guard", "default"))
    await asyncio.sleep(60)
    for text in ((await job.status()).last_error, caplog.text):
        assert "catch the error in the job's handler, or cancel the job" in text
        assert "multicast" not in text
    assert await job.cancel()


async def test_job_waits_for_an_instance_that_its_worker_has_never_met(wired, state):
    await (await machine(wired, "garage", state=state)).stop()
    worker = await wired.host(Guard, state=state)
    job = await worker.submit("garage", AgentId("guard", "default"))
    await asyncio.sleep(60)
    await machine(wired, "garage", state=state)
    assert await within(job.result()) == "garage"


async def test_job_fails_if_no_process_has_ever_had_an_instance_of_the_type(wired, state):
    worker = await wired.host(Guard, state=state)
    job = await worker.submit("garage", AgentId("guard", "default"))
    with pytest.raises(RemoteCallError, match="hosts agent type 'camera'"):
        await within(job.result(), 60)
