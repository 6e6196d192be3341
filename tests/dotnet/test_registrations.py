"""A .NET process follows a Python process that registers many instances and subscriptions, one by one."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TypeSubscription, event

from tests.dotnet.programs import MARKS, RUNTIMES, StartActor
from tests.support.agents import Echo, agent
from tests.support.clusters import Cluster, activated, endpoint_of, eventually, node_of, within
from tests.support.effort import soak
from tests.support.messages import Text
from zmqagents.protocol.wire.record_edits import is_edits

pytestmark = [*MARKS, pytest.mark.parametrize("runtime", [RUNTIMES[0], *soak(*RUNTIMES[1:])])]

COUNT = 300


class Reader(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("reads")
        self.got: list[str] = []

    @event
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        self.got.append(message.content)


async def test_registrations_reach_csharp_as_edits(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host(Reader)
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    for number in range(1, COUNT + 1):
        await Echo().register_instance(python, AgentId("echo", str(number)))
        await python.add_subscription(TypeSubscription(f"topic-{number}", "reader"))
        await asyncio.sleep(0)

    # The C# agent publishes at once, before a pull could make up for edits that it has ignored.
    await within(python.send_message(Text(f"tell topic-{COUNT}"), agent("sharp")))
    reader = await activated(python, "reader/default")
    await eventually(lambda: reader.got == [f"tell topic-{COUNT}"])
    assert await actor.ask("call", agent=f"echo/{COUNT}", content="hi") == {"content": "hi"}

    membership = node_of(python).membership
    assert any(map(is_edits, membership.own_since(membership.own.version - 10)))
