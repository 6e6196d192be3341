"""An agent's next instance, and a graceful stop, wait for the ``close`` of a dropped instance, but not forever."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually
from tests.support.internals import lifecycle_of
from tests.support.mistakes import messages_named
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import StateError, concurrency, persistent

ANN = AgentId("sandbox", "ann")


@concurrency(per_agent=1)
class Sandbox(RoutedAgent):
    def __init__(self, log, close_s):
        super().__init__("Takes a while to close")
        self.log = log
        self.close_s = close_s
        self.runs = 0

    @rpc
    async def run(self, message: int, ctx: MessageContext) -> int:
        self.runs += 1
        if message < 0 and not self.log:
            raise ConnectionError
        return self.runs

    async def save_state(self):
        return {"runs": self.runs}

    async def load_state(self, state):
        self.runs = state["runs"]

    async def close(self):
        self.log.append("closing")
        await asyncio.sleep(self.close_s)
        self.log.append("closed")


async def start_host(wired, log, close_s, **settings):
    runtime = await wired.host(drain_timeout_s=10, **settings)
    await Sandbox.register(runtime, "sandbox", lambda: Sandbox(log, close_s))
    return runtime


async def roll_back(wired, log, close_s):
    runtime = await start_host(wired, log, close_s, state=MemoryRecordStore(RecordData()))
    await runtime.submit(-1, ANN)
    await eventually(lambda: log == ["closing"])
    return runtime


@pytest.mark.parametrize("turns", [1, 2, 8])
async def test_stop_waits_for_an_agent_that_is_dropped_just_after_its_handover(wired, caplog, turns):
    log = []
    old = await start_host(wired, log, 2)
    await old.send_message(0, ANN)
    await start_host(wired, [], 0)
    await old.wait_for_agents("sandbox", 2)
    driver = lifecycle_of(old).running.driver
    perform = driver.perform

    def perform_later(left=turns):
        """Wake the drain before the node's effects are performed."""
        if left and any(type(effect).__name__ == "Evicted" for effect in driver.node.effects):
            driver.changed()
            driver.loop.call_soon(perform_later, left - 1)
        else:
            perform()

    driver.perform = perform_later
    await old.stop()
    assert log == ["closing", "closed"]
    assert caplog.messages == []


async def test_stop_waits_for_an_agent_that_was_rolled_back(wired):
    log = []
    runtime = await roll_back(wired, log, 5)
    await runtime.stop()
    assert log == ["closing", "closed"]


async def test_stop_gives_up_on_a_close_that_outlasts_the_drain(wired, caplog):
    log = []
    runtime = await roll_back(wired, log, 60)
    await runtime.stop()
    assert log == ["closing"]
    assert "close() of 1 agent, such as 'sandbox/ann', was still running" in caplog.text
    await eventually(lambda: "closed" in log, 60)


# -- the next instance -------------------------------------------------------------------------------------------------


class Named(Sandbox):
    """Its resource is named after its key, so its instances must not overlap."""

    def __init__(self, log, close_s):
        super().__init__(log, close_s)
        log.append("created")

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> None:
        self.runs = object() if message == "spoil" else self.runs + 1
        if message == "hang":
            await asyncio.Event().wait()


@persistent(False)
class Unstored(Named):
    pass


class Calling(Named):
    async def close(self):
        if self.log == ["created"]:
            self.log.append(await self.send_message(0, self.id))


class Reading(Named):
    async def close(self):
        if self.log == ["created"]:
            self.log.append(await self.runtime.agent_save_state(self.id))


IN_TURN = ["created", "closing", "closed", "created"]


@pytest.fixture
def log():
    return []


@pytest.fixture
def start(wired, log):
    data = RecordData()

    async def start(cls=Named, close_s=3, **settings):
        runtime = wired.make(**{"state": MemoryRecordStore(data), "drain_timeout_s": 30, **settings})
        await cls.register(runtime, "sandbox", lambda: cls(log, close_s))
        await runtime.start()
        return runtime

    return start


async def cut_off(runtime, log):
    with pytest.raises(TimeoutError):
        await runtime.send_message("hang", ANN, message_id="one", timeout_s=0.1)
    await eventually(lambda: len(log) > 1)


async def fail_commit(runtime, log):
    with pytest.raises(StateError):
        await runtime.send_message("spoil", ANN)


async def evict(runtime, log):
    await eventually(lambda: "closing" in log)


async def forget(runtime, log):
    forgetting = asyncio.create_task(runtime.forget(ANN))
    await eventually(lambda: "closing" in log)
    return forgetting


@pytest.mark.parametrize("drop", [cut_off, fail_commit, evict, forget])
async def test_next_instance_waits_for_close(start, log, drop):
    runtime = await start(idle_s=1)
    await runtime.send_message(0, ANN)
    _ = await drop(runtime, log)
    await asyncio.gather(runtime.send_message(0, ANN), runtime.agent_metadata(ANN))
    assert log == IN_TURN


@pytest.mark.parametrize("drop", [cut_off, fail_commit, evict])
async def test_next_instance_waits_although_its_home_is_another_process(start, log, drop):
    old = await start(idle_s=2, weight=0)
    await old.send_message(0, ANN)
    new = await start()
    await drop(old, log)
    await asyncio.sleep(1.5)  # until a scan has seen that the instance is gone
    await new.send_message(0, ANN)
    assert log == IN_TURN


async def test_next_instance_in_another_process_waits_for_one_that_has_expired(start, log):
    cls = persistent(False, expire_s=2)(type("Expiring", (Named,), {}))
    old = await start(cls, weight=0)
    await old.send_message(0, ANN)
    new = await start(cls)
    await eventually(lambda: "closing" in log)
    await new.send_message(0, ANN)
    assert log == IN_TURN


@pytest.mark.parametrize("cls", [Named, Unstored])
async def test_next_instance_waits_after_a_move(start, log, cls):
    old = await start(cls)
    await old.send_message(0, ANN)
    new = await start(cls)
    stopping = asyncio.create_task(old.stop())
    await eventually(lambda: "closing" in log)
    assert await new.send_message(0, ANN) == 2
    assert log == IN_TURN
    await stopping


async def test_move_waits_for_an_instance_that_was_rolled_back(start, log):
    old = await start()
    await old.send_message(0, ANN)
    new = await start()
    await cut_off(old, log)
    stopping = asyncio.create_task(old.stop())
    await asyncio.sleep(0.5)
    await new.send_message(0, ANN)
    assert log == IN_TURN
    await stopping


async def test_activation_that_its_caller_has_left_does_not_outlast_the_move(start, log):
    old = await start()
    await old.send_message(0, ANN)
    new = await start()
    await cut_off(old, log)
    with pytest.raises(TimeoutError):
        await old.send_message(0, ANN, timeout_s=0.1)
    await old.stop()
    await new.send_message(0, ANN)
    assert log == IN_TURN


async def test_agent_keeps_its_state_if_its_next_host_goes_during_close(start, log):
    old = await start(Unstored)
    await old.send_message(0, ANN)
    new = await start(Unstored)
    stopping = asyncio.create_task(old.stop())
    await eventually(lambda: "closing" in log)
    await asyncio.gather(new.stop(), stopping)
    assert await old.save_state() == {str(ANN): {"runs": 1}}


async def test_next_instance_stops_waiting_for_a_close_that_hangs(start, log, caplog):
    runtime = await start(close_s=25)
    await cut_off(runtime, log)
    await runtime.send_message(0, ANN)
    assert log == ["created", "closing", "created"]
    assert len(messages_named(caplog, "agent-close-overdue")) == 1


@pytest.mark.parametrize("drain_timeout_s", [1, 30])
async def test_close_that_hangs_does_not_cost_a_moving_agent_its_state(start, drain_timeout_s):
    old = await start(Unstored, close_s=3_600, drain_timeout_s=drain_timeout_s)
    await old.send_message(0, ANN)
    new = await start(Unstored, close_s=0)
    await old.stop()
    assert await new.send_message(0, ANN) == 2


@pytest.mark.parametrize(("cls", "result"), [(Calling, 2), (Reading, {"runs": 1})])
@pytest.mark.parametrize("moves", [False, True])
async def test_close_may_use_its_own_agent(start, log, caplog, cls, result, moves):
    cls = persistent(not moves)(type(cls.__name__, (cls,), {}))
    runtime = await start(cls)
    await runtime.send_message(0, ANN)
    if moves:
        await start(cls)
        await runtime.stop()
    else:
        await cut_off(runtime, log)
    await eventually(lambda: log == ["created", "created", result])
    assert not messages_named(caplog, "agent-close-overdue")
