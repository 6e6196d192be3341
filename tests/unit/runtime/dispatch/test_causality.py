"""What ``stop_when_idle`` waits for, and what ends a message's wait for its causes."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass

import pytest
from autogen_core import (
    AgentId,
    DefaultInterventionHandler,
    MessageContext,
    RoutedAgent,
    TopicId,
    TypeSubscription,
    message_handler,
)
from msgspec.structs import replace

from tests.support.clusters import eventually, node_of, within
from tests.unit.runtime.wired import delay
from zmqagents import CallTimeoutError, ConfigError, ZmqAgentRuntime, call_timeout
from zmqagents.protocol.link.events import EventLimits

FOREVER_S = 3_600


@dataclass
class Route:
    """Each agent publishes it to the next stop; at "model", it waits for the test."""

    stops: list[str]


class Scene:
    def __init__(self, wired, caplog):
        self.wired = wired
        self.log = caplog
        self.model = asyncio.Event()
        self.handled = []
        self._runtimes = []
        self._names = []

    async def host(self, name, *topics, **settings):
        runtime = self.wired.make(instance_id=name, **settings)
        await Stop.register(runtime, name, lambda: Stop(self))
        for topic in (name, *topics):
            await runtime.add_subscription(TypeSubscription(topic, name))
        await within(runtime.start())
        self._runtimes.append(runtime)
        self._names.append(name)
        await within(asyncio.gather(*(one.wait_for_agents(other) for one in self._runtimes for other in self._names)))
        return runtime

    async def waiting(self, runtime, where):
        """The task of a ``stop_when_idle`` that has logged that it waits for that agent."""
        stopping = asyncio.create_task(runtime.stop_when_idle())
        await eventually(lambda: f"): {where}/key" in self.log.text)
        return stopping


class Stop(RoutedAgent):
    def __init__(self, scene):
        super().__init__("A stop on a route")
        self._scene = scene

    @message_handler
    async def on_route(self, message: Route, ctx: MessageContext) -> None:
        self._scene.handled.append((self.id.type, *message.stops))
        stops = message.stops
        if stops[:1] == ["model"]:
            await self._scene.model.wait()
            stops = stops[1:]
        if stops == ["call b"]:
            with call_timeout(0.2), pytest.raises(CallTimeoutError):
                await self.send_message(Route([]), AgentId("b", "key"))
            self._scene.handled.append("timed out")
        elif stops:
            await publish(self, *stops)


async def publish(sender, first, *stops):
    await sender.publish_message(Route(list(stops)), TopicId(first, "key"))


@pytest.fixture
def scene(wired, caplog, monkeypatch):
    caplog.set_level(logging.INFO, "zmqagents")
    monkeypatch.setattr("zmqagents.runtime.dispatch.ordering.FIRST_LOG_S", 0.05)
    monkeypatch.setattr("zmqagents.runtime.dispatch.ordering.LOG_INTERVAL_S", 0.05)
    made = Scene(wired, caplog)
    yield made
    made.model.set()


@pytest.fixture
async def trio(scene):
    return await scene.host("script"), await scene.host("a", "both"), await scene.host("b", "both")


@pytest.mark.parametrize("middle", ["stays", "leaves", "dies"])
async def test_idle_waits_for_a_slow_descendant_whatever_becomes_of_the_process_between(scene, trio, middle):
    script, a, _ = trio
    await script.send_message(Route(["b", "model", "script"]), AgentId("a", "key"))
    await eventually(lambda: len(scene.handled) == 2)
    if middle == "leaves":
        await a.stop()
    elif middle == "dies":
        scene.wired.kill(a)
    stopping = await scene.waiting(script, "b")
    scene.model.set()
    await within(stopping)
    assert scene.handled[-1] == ("script",)


async def test_idle_waits_for_an_event_that_an_intervention_handler_holds(scene):
    class Approval(DefaultInterventionHandler):
        async def on_publish(self, message, *, message_context):
            await scene.model.wait()
            return message

    script = await scene.host("script")
    await scene.host("a", intervention_handlers=[Approval()], intervene_incoming=False)  # it holds the onward event
    await publish(script, "a", "script")
    stopping = await scene.waiting(script, "a")
    scene.model.set()
    await within(stopping)
    assert scene.handled[-1] == ("script",)


async def test_dead_processes_end_their_share(scene, trio):
    script, a, b = trio
    await publish(script, "a", "b", "model")
    stopping = await scene.waiting(script, "b")
    scene.wired.kill(a)
    scene.wired.kill(b)
    await within(stopping)
    assert "idle_timeout_s" not in scene.log.text


async def test_idle_ignores_unrelated_work_and_unresponsive_bystanders(scene, trio):
    script, a, _ = trio
    delay(script, await scene.host("bystander"), FOREVER_S)
    await publish(a, "b", "model")
    await publish(script, "a", "b", "a")
    await within(script.stop_when_idle())
    assert {("b", "model"), ("a",)} <= set(scene.handled)


async def test_idle_ignores_what_reminders_cause(scene, tmp_path):
    script, _ = await scene.host("script", state=f"sqlite:///{tmp_path}/state.db"), await scene.host("a")
    await scene.host("b")
    await script.remind(AgentId("script", "key"), Route(["a", "b", "model"]))
    await eventually(lambda: ("b", "model") in scene.handled)
    await within(script.stop_when_idle())
    assert "idle_timeout_s" not in scene.log.text


async def test_process_without_the_feature_is_a_leaf(scene, trio):
    script, old = trio[0], node_of(trio[1])
    old.publish_record(replace(old.record, features=frozenset()))
    await script.send_message(Route(["b", "model"]), AgentId("a", "key"))
    node = node_of(script)
    await within(script.stop_when_idle())
    assert old.node_id not in node.activity.reports


@pytest.mark.parametrize("timeout_s", [0, 0.1])
async def test_idle_timeout_ends_the_wait_for_descendants(scene, trio, timeout_s):
    script = await scene.host("impatient", idle_timeout_s=timeout_s)
    await publish(script, "a", "b", "model")
    await within(script.stop_when_idle())
    assert ("a", "b", "model") in scene.handled
    assert ("stopped waiting after idle_timeout_s" in scene.log.text) is bool(timeout_s)


def test_negative_idle_timeout_is_refused():
    with pytest.raises(ConfigError, match="idle_timeout_s"):
        ZmqAgentRuntime(idle_timeout_s=-1)


async def test_message_waits_for_its_cause_until_the_publisher_is_lost(scene, trio):
    script, a, b = trio
    delay(script, b, FOREVER_S)
    await publish(script, "both", "b")
    await eventually(lambda: len(node_of(b).order))
    await within(a.send_message(Route(["nobody"]), AgentId("b", "key")))
    assert scene.handled == [("a", "b"), ("b", "nobody")], "unrelated messages pass"
    scene.wired.kill(script)
    await eventually(lambda: ("b",) in scene.handled)
    assert "did not arrive" not in scene.log.text


async def test_message_waits_for_a_cause_that_a_full_window_holds_back(scene, trio):
    script, _, b = trio
    node_of(script)._state.peers[node_of(b).node_id].outbox._limits = EventLimits(window_events=1)
    await publish(script, "b", "model")
    publishing = asyncio.create_task(publish(script, "both", "b"))
    await eventually(lambda: node_of(script).order._scanned_number)  # b has asked for the event
    await script.send_message(Route([]), AgentId("b", "other"))  # follows any response to that
    assert len(node_of(b).order) == 1
    scene.model.set()
    await within(publishing)
    await within(script.stop_when_idle())
    assert scene.handled[-2:] == [("b", "b"), ("b",)]


async def test_event_that_a_full_window_holds_back_is_counted_for_its_agent_type(scene, trio):
    script, _, b = trio
    node_of(script)._state.peers[node_of(b).node_id].outbox._limits = EventLimits(window_events=1)
    await publish(script, "b", "model")
    publishing = asyncio.create_task(publish(script, "b"))
    await eventually(lambda: node_of(script).order.unsent)
    assert [(queue.to, queue.why, queue.count) for queue in (await script.stats()).waiting] == [("b", "room", 1)]
    scene.model.set()
    await within(publishing)


async def test_wait_for_a_cause_is_bounded(scene, trio, monkeypatch):
    monkeypatch.setattr("zmqagents.protocol.causality.order.MAX_WAIT_S", 0.1)
    script, _, b = trio
    delay(script, b, FOREVER_S)
    await publish(script, "both", "b")
    await eventually(lambda: ("b",) in scene.handled)
    assert "b/key handles a message out of causal order: an earlier event from script" in scene.log.text


async def test_call_that_times_out_waiting_for_its_cause_never_runs(scene, trio):
    script, _, b = trio
    delay(script, b, FOREVER_S)
    await publish(script, "both", "call b")
    await eventually(lambda: "timed out" in scene.handled and not len(node_of(b).order))
    assert scene.handled == [("a", "call b"), "timed out"]


async def test_evicted_marks_are_recovered_from_the_publisher(scene, trio, monkeypatch):
    script, _, b = trio
    await publish(script, "both", "model", "b")
    await eventually(lambda: len(scene.handled) == 2)
    with monkeypatch.context() as patch:
        patch.setattr("zmqagents.protocol.causality.order.MAX_MARKS", 0)
        await eventually(lambda: not node_of(b).order._marks)
    scene.model.set()
    await eventually(lambda: ("b",) in scene.handled)
    assert "did not arrive" not in scene.log.text
