"""Messages near the size threshold for zero-copy receiving."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler

from tests.support.actors import ask, start, told
from tests.support.agents import Echo, agent
from tests.support.clusters import Cluster, eventually, instance_of, node_of, within
from tests.support.internals import lifecycle_of
from tests.support.messages import Text
from tests.support.processes import Launch
from tests.support.timeouts import DEADLINE_S
from zmqagents import CborSerializer, MsgpackSerializer, ZmqAgentRuntime
from zmqagents.protocol.wire.frames import Part
from zmqagents.protocol.wire.ids import PathId
from zmqagents.transport.zeromq.reading import VIEWED_BYTES

pytestmark = pytest.mark.integration

OVERHEAD = len(b'{"content":""}')
LARGE_DEADLINE_S = 2 * DEADLINE_S
ABOUT_THE_BOUND = range(VIEWED_BYTES - OVERHEAD - 2, VIEWED_BYTES - OVERHEAD + 3)


def text(size: int) -> Text:
    """A text of so many characters, no two stretches of which are alike."""
    return Text("".join(f"{number:08}" for number in range(size // 8 + 1))[:size])


class Keeper(RoutedAgent):
    """Keeps the events that it hears of, and has a state."""

    def __init__(self) -> None:
        super().__init__("keeps")
        self.heard: list[Text] = []
        self.state: Mapping[str, Any] = {}

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        self.heard.append(message)

    async def save_state(self) -> Mapping[str, Any]:
        return self.state

    async def load_state(self, state: Mapping[str, Any]) -> None:
        self.state = state


async def test_text_near_the_size_threshold_passes_both_ways_as_json(cluster: Cluster) -> None:
    _, caller = await cluster.pair(Echo)
    for size in ABOUT_THE_BOUND:
        assert await within(caller.send_message(text(size), agent("echo"))) == text(size)


@pytest.mark.parametrize("serializer", [MsgpackSerializer, CborSerializer])
async def test_large_text_passes_both_ways_in_a_binary_format(
    cluster: Cluster, serializer: type[MsgpackSerializer[Text]]
) -> None:
    host = cluster.make()
    host.add_message_serializer(serializer(Text))
    await Echo.register(host, "echo", Echo)
    await within(host.start())
    caller = cluster.make()
    caller.add_message_serializer(serializer(Text))
    await within(caller.start())
    for size in (VIEWED_BYTES - 100, VIEWED_BYTES + 100, 1 << 20):
        assert await within(caller.send_message(text(size), agent("echo"))) == text(size)


async def test_large_event_reaches_its_subscribers(cluster: Cluster) -> None:
    host, caller = await cluster.pair(Keeper)
    await host.add_subscription(TypeSubscription("news", "keeper"))
    await eventually(lambda: node_of(caller).directory.agent_types("news"))
    for size in ABOUT_THE_BOUND:
        await within(caller.publish_message(text(size), TopicId("news", "k")))
    await within(caller.stop_when_idle())
    assert instance_of(host, "keeper/k").heard == [text(size) for size in ABOUT_THE_BOUND]


async def test_large_state_is_loaded_and_saved(cluster: Cluster) -> None:
    _, caller = await cluster.pair(Keeper)
    state = {"much": text(VIEWED_BYTES).content}
    await within(caller.agent_load_state(agent("keeper"), state))
    assert await within(caller.agent_save_state(agent("keeper"))) == state


async def test_lost_large_messages_are_retransmitted_unchanged(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, caller = await cluster.pair(Echo)
    await within(caller.send_message(Text("hello"), agent("echo")))
    lost = [_lose_next_large(runtime, monkeypatch) for runtime in (host, caller)]
    texts = [text(VIEWED_BYTES + number) for number in range(4)]
    assert [await within(caller.send_message(one, agent("echo"))) for one in texts] == texts
    assert lost == [[1], [1]]
    assert [node_of(runtime).counters.resets for runtime in (host, caller)] == [0, 0]


async def test_small_calls_pass_while_100_mib_are_in_flight(cluster: Cluster, launch: Launch) -> None:
    kinds: tuple[dict[str, str], ...] = ({"holder": "holder", "tally": "tally"}, {"other": "tally"}, {})
    names = ("host", "third", "sender")
    started = [
        start(launch, cluster.name, name, count=False, kinds=own) for name, own in zip(names, kinds, strict=True)
    ]
    [host], [third], [sender] = await asyncio.gather(*started)
    for agent_type in ("holder", "other"):
        await ask(sender, "wait_for", agent_type=agent_type, count=1)
    await ask(third, "wait_for", agent_type="tally", count=1)
    await ask(host, "let_go")
    await third.tell("keep_adding", keys=["x"], seconds=60, every_s=0.01)
    settings: dict[str, Any] = {"size": 100 << 20, "others": ["tally", "other"], "deadline_s": LARGE_DEADLINE_S}
    for encoded in (False, True):
        answered = await ask(sender, "call_beside", **settings, encoded=encoded)
        assert min(answered) > 2, "small calls waited for the large one"
    await ask(third, "rest")
    of_third = await told(third, "keep_adding", LARGE_DEADLINE_S)
    assert not of_third["failed"]


def _lose_next_large(runtime: ZmqAgentRuntime, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The transport will lose one message that has a large part; the list says how often that was."""
    running = lifecycle_of(runtime).running
    assert running is not None
    transport = running.driver._transport
    send, lost = transport.send, [0]

    def lossy(path: PathId, parts: Sequence[Part]) -> bool:
        if not lost[0] and len(parts) > 1:
            lost[0] += 1
            return True
        return send(path, parts)

    monkeypatch.setattr(transport, "send", lossy)
    return lost
