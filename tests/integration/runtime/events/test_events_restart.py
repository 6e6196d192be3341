"""Events for a type whose only process restarts wait for the next one, as calls do, and none is lost."""

from __future__ import annotations

import asyncio
import signal

import pytest
from autogen_core import TopicId

from tests.support.actors import ask, start
from tests.support.clusters import Cluster, eventually, node_of, within
from tests.support.messages import Text
from tests.support.processes import Launch, Program
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime

pytestmark = pytest.mark.integration


async def subscriber(cluster: Cluster, launch: Launch, name: str) -> Program:
    [started] = await start(
        launch, cluster.name, name, count=False, kinds={"ear": "reporter"}, subscribe={"ear": "news"}
    )
    return started


async def keep_publishing(publisher: ZmqAgentRuntime, until: asyncio.Event) -> list[str]:
    """Numbered events, one after the other; what was published."""
    texts: list[str] = []
    while not until.is_set():
        texts.append(str(len(texts)))
        await within(publisher.publish_message(Text(texts[-1]), TopicId("news", "a")))
        await asyncio.sleep(0.002)
    return texts


def heard(program: Program) -> list[str]:
    return [report["text"] for report in program._reports if report["what"] == "event"]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])
async def test_events_wait_while_the_only_subscriber_restarts(
    cluster: Cluster, launch: Launch, number: signal.Signals
) -> None:
    publisher = await cluster.host(discovery="mdns", discovery_timeout_s=DEADLINE_S)
    first = await subscriber(cluster, launch, "first")
    await within(publisher.wait_for_agents("ear"))
    over = asyncio.Event()
    publishing = asyncio.ensure_future(keep_publishing(publisher, over))
    await eventually(lambda: heard(first))
    first.signal(number)
    await first.exit_code()
    second = await subscriber(cluster, launch, "second")
    await eventually(lambda: heard(second))
    over.set()
    texts = await publishing
    await eventually(lambda: not node_of(publisher).unfinished_events)
    await ask(second, "peers")  # all that it has reported before is read then
    assert publisher.dead_letters_count == 0
    assert set(heard(first)) | set(heard(second)) == set(texts)
    for program in (first, second):
        assert heard(program) == sorted(set(heard(program)), key=int), "in order, and once in each process"
    if number == signal.SIGTERM:
        assert heard(first) + heard(second) == texts
