"""``expire_s`` closes idle agents that aren't persisted, also under a stateless policy, and never one in use."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler

from tests.support.clusters import eventually
from tests.support.internals import registry_of
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import durable_sleep, persistent, send_part, step
from zmqagents.runtime.durable.attempt import dormancy
from zmqagents.runtime.schema import USAGE

EXPIRE_S = 1.0
LONG_S = 3 * EXPIRE_S
ANN = AgentId("model", "ann")
BOB = AgentId("model", "bob")


@persistent(expire_s=EXPIRE_S)
class Model(RoutedAgent):
    def __init__(self, log):
        super().__init__("Logs its life")
        self.log = log
        self.note("created")

    def note(self, what):
        self.log.append(f"{self.id.key} {what}")

    @message_handler
    async def on_work(self, message: float, ctx: MessageContext) -> None:
        await asyncio.sleep(message)
        self.note("worked")

    @message_handler
    async def on_prompt(self, message: str, ctx: MessageContext) -> None:
        await send_part(message)
        await asyncio.sleep(LONG_S)
        self.note("worked")

    @message_handler
    async def on_steps(self, message: int, ctx: MessageContext) -> None:
        for number in range(message):
            await step(f"step {number}", asyncio.sleep, 0)
        await durable_sleep("warm up", 0.5)
        await durable_sleep("pause", LONG_S)
        self.note("worked")

    async def close(self):
        self.note("closed")


async def start_host(wired, log, policy="round_robin", **settings):
    runtime = await wired.host(placements={"model": policy}, **settings)
    await Model.register(runtime, "model", lambda: Model(log))
    await runtime.add_subscription(TypeSubscription("work", "model"))
    return runtime


async def call(runtime, agent):
    await runtime.send_message(LONG_S, agent)


async def publish(runtime, agent):
    await runtime.publish_message(LONG_S, TopicId("work", agent.key))


async def submit(runtime, agent):
    await runtime.submit(LONG_S, agent)


async def stream(runtime, agent):
    async with runtime.stream("Hello", agent) as parts:
        assert [part async for part in parts] == ["Hello"]


async def submit_job_that_waits_in_memory(runtime, agent):
    await runtime.submit(dormancy.MIN_ENTRIES, agent)


@pytest.mark.parametrize("policy", ["by_key", "least_loaded"])
async def test_idle_agent_is_closed_without_a_store_or_a_warning(wired, caplog, policy):
    log = []
    runtime = await start_host(wired, log, policy)
    await runtime.send_message(0.0, ANN)
    await asyncio.sleep(EXPIRE_S)
    assert log == ["ann created", "ann worked"]
    await asyncio.sleep(EXPIRE_S / 4)
    await runtime.send_message(0.0, ANN)
    assert log[2:] == ["ann closed", "ann created", "ann worked"]
    assert not caplog.messages


async def test_each_host_closes_its_own_instance_and_stores_nothing(wired):
    logs, data = [[], []], RecordData()
    hosts = [await start_host(wired, log, state=MemoryRecordStore(data)) for log in logs]
    await hosts[0].wait_for_agents("model", 2)
    for _ in hosts:
        await hosts[0].send_message(0.0, ANN)
    await eventually(lambda: logs == [["ann created", "ann worked", "ann closed"]] * 2)
    assert not [key for key, _ in wired.written if key.startswith(USAGE.prefix)]
    assert not any(registry_of(host).catalog.usage.used_ms["model"] for host in hosts)


@pytest.mark.parametrize("use", [call, publish, submit, stream, submit_job_that_waits_in_memory])
async def test_stateless_instance_is_closed_only_after_its_handler(wired, monkeypatch, use):
    monkeypatch.setattr(dormancy, "STAY_S", 1.0)
    log = []
    await start_host(wired, log, state=MemoryRecordStore(RecordData()))
    await use(await wired.host(), ANN)
    await eventually(lambda: "ann closed" in log)
    assert log == ["ann created", "ann worked", "ann closed"]


@pytest.mark.parametrize("use", [call, publish, submit])
async def test_stateless_instance_stays_while_its_message_is_queued(wired, use):
    log = []
    limits = {"model": {"per_process": 1}}
    runtime = await start_host(wired, log, state=MemoryRecordStore(RecordData()), concurrency=limits)
    await runtime.send_message(0.0, ANN)
    blocking = asyncio.ensure_future(call(runtime, BOB))
    await eventually(lambda: "bob created" in log)
    await use(runtime, ANN)
    await blocking
    await eventually(lambda: "ann closed" in log)
    assert [line for line in log if "ann" in line] == ["ann created", "ann worked", "ann worked", "ann closed"]


async def test_occasional_use_keeps_a_stateless_instance(wired):
    log = []
    runtime = await start_host(wired, log)
    for _ in range(5):
        await runtime.send_message(0.0, ANN)
        await asyncio.sleep(0.9 * EXPIRE_S)
    assert log == ["ann created", *["ann worked"] * 5]


async def test_stateless_instance_expires_if_only_its_factory_knows_its_class(wired):
    log = []
    runtime = await wired.host(placements={"model": "least_loaded"})
    await runtime.register_factory("model", lambda: Model(log))
    await asyncio.sleep(LONG_S)
    await runtime.send_message(0.0, ANN)
    await eventually(lambda: "ann closed" in log)


async def test_agent_without_expire_s_stays_although_its_factory_has_created_one_with_it(wired):
    class Member(RoutedAgent):
        pass

    def create():
        return Member("Stays") if log else Model(log)

    log = []
    runtime = await wired.host()
    await runtime.register_factory("model", create)
    await asyncio.sleep(LONG_S)
    await runtime.send_message(0.0, ANN)
    await runtime.agent_metadata(BOB)
    await asyncio.sleep(LONG_S)
    assert BOB in await runtime.active_agents("model")


async def test_registered_instance_stays(wired):
    class Fixed(Model):
        def note(self, what):
            self.log.append(what)

    log = []
    runtime = await wired.host(placements={"model": "least_loaded"})
    await Fixed(log).register_instance(runtime, ANN)
    await runtime.send_message(0.0, ANN)
    await asyncio.sleep(LONG_S)
    assert log == ["created", "worked"]
