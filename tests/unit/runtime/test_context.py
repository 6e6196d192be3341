"""The chain of calls that a handler's own calls belong to."""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import ClassVar

from autogen_core import (
    CancellationToken,
    DefaultTopicId,
    MessageContext,
    RoutedAgent,
    default_subscription,
    event,
    rpc,
)

from tests.support.agents import agent
from tests.support.clusters import eventually, joined_peers, within
from tests.support.messages import Number, Text
from tests.unit.runtime.wired import WiredCluster
from zmqagents.protocol.agents.call_chains import Chains
from zmqagents.protocol.wire.ids import AgentKey, ChainId
from zmqagents.runtime.context import RunningHandler, current_chain
from zmqagents.runtime.telemetry.counters import Counts

NODE_ID = b"\x01" * 16


def running(chains: Chains, key: AgentKey, chain: ChainId | None) -> RunningHandler:
    handler = RunningHandler(chains, key, chain)
    handler.begin(Counts(), "", "", MessageContext(None, None, True, CancellationToken(), "1"))
    return handler


async def _call() -> ChainId | None:
    return current_chain()


async def test_call_outside_of_a_handler_has_no_chain() -> None:
    assert Context().run(current_chain) is None


async def test_calls_of_one_handler_have_one_chain() -> None:
    running(Chains(NODE_ID), "a/b", None)

    assert current_chain() is not None
    assert current_chain() == await asyncio.create_task(_call())


async def test_handler_of_a_nested_call_continues_its_chain() -> None:
    running(Chains(NODE_ID), "a/b", 7)

    assert current_chain() == 7


async def test_background_task_of_a_handler_makes_independent_calls() -> None:
    handler = running(Chains(NODE_ID), "a/b", 7)
    handler.end()

    assert current_chain() is None


async def test_chain_runs_on_an_agent_until_its_last_handler_there_has_ended() -> None:
    chains = Chains(NODE_ID)
    first, second = running(chains, "a/b", 7), running(chains, "a/b", 7)
    first.call()
    second.call()

    first.end()
    assert chains.is_at("a/b", 7)
    second.end()
    assert not chains.is_at("a/b", 7)
    assert not chains.is_here(7)


async def test_handler_that_calls_nobody_is_not_counted() -> None:
    chains = Chains(NODE_ID)
    running(chains, "a/b", 7)

    assert not chains.is_here(7)


def test_chains_of_two_nodes_differ() -> None:
    one, other = Chains(NODE_ID), Chains(b"\x02" * 16)

    assert len({one.begin(), one.begin(), other.begin(), other.begin()}) == 4


@default_subscription
class Relay(RoutedAgent):
    """Passes a number on until it is 0, and notes the chain of each call that it makes."""

    chains: ClassVar[list[ChainId | None]] = []

    def __init__(self) -> None:
        super().__init__("a relay")

    @rpc
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        self.chains.append(current_chain())
        if not message.value:
            return message
        answer: Number = await self.send_message(Number(message.value - 1), agent("relay", str(message.value - 1)))
        return answer

    @event
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        await self.send_message(Number(0), agent("relay", "0"))


async def test_chain_propagates_through_agents_of_several_processes(wired: WiredCluster) -> None:
    _, caller = await wired.host(Relay), await wired.host(Relay)
    await eventually(lambda: joined_peers(caller) == 1)
    Relay.chains.clear()

    await within(caller.send_message(Number(20), agent("relay", "20")))

    assert len(Relay.chains) == 21
    assert len(set(Relay.chains)) == 1


async def test_calls_of_an_event_handler_have_a_chain(wired: WiredCluster) -> None:
    runtime = await wired.host(Relay)
    Relay.chains.clear()

    await runtime.publish_message(Text("go"), DefaultTopicId())

    await eventually(lambda: Relay.chains)
    assert Relay.chains[0] is not None
