"""Handlers that are interrupted by their process's shutdown are never treated as finished."""

from __future__ import annotations

import asyncio
import signal

import pytest
from autogen_core import TopicId

from tests.support.actors import start
from tests.support.agents import agent
from tests.support.clusters import Cluster, within
from tests.support.messages import Number
from tests.support.processes import Launch
from tests.support.timeouts import NEVER_S
from zmqagents import PeerLost

pytestmark = [pytest.mark.integration, pytest.mark.real_start]

FOR_EVER_MS = 60_000


async def test_handlers_that_sigterm_cuts_off_end_as_after_a_kill(cluster: Cluster, launch: Launch) -> None:
    """A call fails with its outcome unknown; idempotent ones and events go to the next home."""
    settings = {"kinds": {"sleeper": "sleeper", "choosy": "choosy"}, "drain_timeout_s": 0.2}
    caller = await cluster.host(discovery="mdns")
    [first] = await start(launch, cluster.name, "first", count=False, subscribe={"sleeper": "news"}, **settings)
    await within(caller.wait_for_agents("choosy"))
    call = asyncio.ensure_future(caller.send_message(Number(FOR_EVER_MS), agent("sleeper")))
    idempotent = asyncio.ensure_future(caller.send_message(Number(first.pid), agent("choosy")))
    await within(caller.publish_message(Number(FOR_EVER_MS), TopicId("news", "a")))
    await first.all_reports("handling", 3)
    [second] = await start(launch, cluster.name, "second", count=False, **settings)
    await within(caller.wait_for_agents("choosy", 2))

    first.signal(signal.SIGTERM)

    with pytest.raises(PeerLost, match=r"first.*whether the handler ran is unknown"):
        await within(call)
    assert await within(idempotent) == Number(second.pid)
    await second.all_reports("handling", 2)
    assert caller.dead_letters_count == 0
    assert await first.exit_code() == 0


async def test_handler_that_stops_its_own_runtime_answers_and_its_process_ends_at_once(
    cluster: Cluster, launch: Launch
) -> None:
    caller = await cluster.host(discovery="mdns")
    [host] = await start(
        launch, cluster.name, "host", count=False, kinds={"stopper": "stopper"}, drain_timeout_s=NEVER_S
    )
    await within(caller.wait_for_agents("stopper"))
    assert await within(caller.send_message(Number(10), agent("stopper"))) == Number(host.pid)
    assert await host.exit_code() == 0
