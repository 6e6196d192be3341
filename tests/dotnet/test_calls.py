"""Calls between Python and C#."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, make_dataclass

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from tests.dotnet.programs import MARKS, RUNTIMES, StartActor
from tests.support.agents import Echo, Patient, agent
from tests.support.clusters import Cluster, endpoint_of, eventually, instance_of, within
from tests.support.effort import soak
from tests.support.internals import lifecycle_of, registry_of
from tests.support.messages import Number, Text
from zmqagents import concurrency
from zmqagents.errors import CallTimeoutError, PeerLost, RemoteCallError, SerializationError

pytestmark = [*MARKS, pytest.mark.parametrize("runtime", [RUNTIMES[0], *soak(*RUNTIMES[1:])])]

MIB = 1 << 20


@dataclass
class Secret:
    """Of a type that no C# process knows."""

    content: str


class Failing(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("fails")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        raise KeyError("no such key")


@concurrency(per_agent=1)
class Account(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("makes a call between reading and writing its balance")
        self.balance = 0

    @message_handler
    async def deposit(self, message: Number, ctx: MessageContext) -> Number:
        balance = self.balance
        await self.send_message(Text("ask account back"), agent("sharp"))
        self.balance = balance + message.value
        return Number(self.balance)

    @message_handler
    async def on_call_back(self, message: Text, ctx: MessageContext) -> Text:
        return message


async def test_lock_queues_parallel_calls_and_admits_call_backs(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host(Account)
    await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")

    await within(python.send_message(Text("fan account"), agent("sharp")))
    assert await within(python.send_message(Number(0), AgentId("account", "default"))) == Number(5)


async def test_python_and_dotnet_call_each_other(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host(Echo)
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")

    assert await within(python.send_message(Text("né"), agent("sharp"))) == Text("né")
    assert await actor.ask("call", agent="echo/a", content="hé") == {"content": "hé"}


async def test_dotnet_call_runs_where_it_is_queued(cluster: Cluster, start_actor: StartActor) -> None:
    shared = {
        "drain_timeout_s": 0.1,
        "placements": {"patient": "least_loaded"},
        "concurrency": {"patient": {"per_process": 1}},
    }
    busy = await cluster.host(Patient, **shared)
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(busy), type="sharp")
    pool = lifecycle_of(busy).running.limiter.pool_with_slots("patient")
    first = asyncio.create_task(busy.send_message(Text("?"), AgentId("patient", "first")))
    await eventually(lambda: pool.running)
    await actor.tell("call", agent="patient/a", content="?")
    await eventually(lambda: pool.queued)
    later = asyncio.create_task(busy.send_message(Text("?"), AgentId("patient", "later")))
    await eventually(lambda: len(pool.queued) == 2)

    free = await cluster.host(Patient, **shared)
    await eventually(lambda: "patient/later" in registry_of(free).catalog.instances)
    first.cancel()
    await eventually(lambda: "patient/a" in registry_of(busy).catalog.instances)
    later.cancel()


async def test_process_that_starts_later_finds_the_first(cluster: Cluster, start_actor: StartActor) -> None:
    actor = await start_actor(cluster=cluster.name, type="sharp")
    python = await cluster.host(Echo, seeds=[actor.endpoint])

    assert await within(python.send_message(Text("late"), agent("sharp"))) == Text("late")
    assert await actor.ask("call", agent="echo/a", content="too") == {"content": "too"}


async def test_handlers_call_back_the_agent_that_waits_for_them(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host(Echo)
    first = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    second = await start_actor(cluster=cluster.name, seeds=f"{endpoint_of(python)},{first.endpoint}", type="flat")

    answer = await within(python.send_message(Text("ask flat ask sharp ask echo done"), agent("sharp")))
    assert answer == Text("done")
    assert await second.ask("call", agent="sharp/default", content="direct") == {"content": "direct"}


async def test_large_messages_pass_both_ways(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host(Echo)
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")

    large = Text("x" * 5 * MIB)
    assert await within(python.send_message(large, agent("sharp"))) == large
    assert await actor.ask("call", agent="echo/a", content="0123456789abcdef", times=MIB // 4) == 4 * MIB


async def test_large_bytes_reach_csharp_as_base64(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host()
    await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    binary_text = make_dataclass("Text", [("content", bytes)])  # C# reads the field as a string, and echoes it

    for message in (binary_text(b"\xff" * 100_000), binary_text(b"\xff" * 2 * MIB)):
        assert await within(python.send_message(message, agent("sharp"))) == message


async def test_cancelling_caller_stops_the_handler_in_the_other_language(
    cluster: Cluster, start_actor: StartActor
) -> None:
    python = await cluster.host(Patient)
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")

    with pytest.raises(CallTimeoutError):
        await python.send_message(Text("wait"), agent("sharp"), timeout_s=1)
    await actor.report("cancelled")

    ended = await actor.ask("call", agent="patient/a", content="?", timeout_ms=1_000)
    assert ended["error"] == "CallTimeoutException"
    await within(instance_of(python, "patient/a").token_cancelled.wait())


async def test_caller_learns_that_the_process_of_the_handler_was_killed(
    cluster: Cluster, start_actor: StartActor
) -> None:
    python = await cluster.host()
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    call = asyncio.create_task(python.send_message(Text("wait"), agent("sharp")))
    await actor.report("waits")

    actor.kill()
    with pytest.raises(PeerLost):
        await within(call)


async def test_dotnet_caller_learns_that_a_python_process_is_gone(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host()
    host = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    caller = await start_actor(cluster=cluster.name, seeds=endpoint_of(python))
    await caller.tell("call", agent="sharp/a", content="wait")
    await host.report("waits")

    host.kill()
    assert (await caller.report("call"))["value"]["error"] == "PeerLostException"


async def test_exception_of_a_handler_arrives_with_its_text_and_trace(
    cluster: Cluster, start_actor: StartActor
) -> None:
    python = await cluster.host(Failing)
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")

    with pytest.raises(RemoteCallError) as caught:
        await within(python.send_message(Text("fail"), agent("sharp")))
    assert caught.value.type_name == "System.InvalidOperationException"
    assert caught.value.message == "it was asked to fail"
    assert "OnText" in str(caught.value.remote_traceback)
    with pytest.raises(ValueError, match="it is wrong"):
        await within(python.send_message(Text("argue"), agent("sharp")))

    failed = await actor.ask("call", agent="failing/a", content="")
    assert failed["error"] == "RemoteException"
    assert failed["text"] == "KeyError: 'no such key'"
    assert "on_text" in failed["trace"]


async def test_mismatched_message_is_refused_with_the_field_name(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host(Echo)
    await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")

    with pytest.raises(SerializationError, match=r"Number\.value: expected a number, got text"):
        await within(python.send_message(Number("seven"), agent("sharp")))  # type: ignore[arg-type]  # it is the point


async def test_message_of_an_unknown_type_is_refused_at_once(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host(Echo)
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")

    with pytest.raises(SerializationError, match=r"'Secret' is not known.* take Number, Text"):
        await within(python.send_message(Secret("?"), agent("sharp")))
    refused = await actor.ask("riddle", agent="echo/a")
    assert refused["error"] == "SerializationException"
    assert "Riddle" in refused["text"]
