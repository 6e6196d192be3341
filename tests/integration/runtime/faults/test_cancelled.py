"""Each way of cancelling a call reaches its handler in another process."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import CancellationToken

from tests.support.actors import start
from tests.support.agents import agent
from tests.support.clusters import Cluster, within
from tests.support.messages import Number
from tests.support.processes import Launch

pytestmark = pytest.mark.integration


async def test_wait_for_and_task_cancel_and_token_each_end_the_handler_in_another_process(
    cluster: Cluster, launch: Launch
) -> None:
    caller = await cluster.host(discovery="mdns")
    [target] = await start(
        launch, cluster.name, "target", count=False, kinds={"sleeper": "sleeper"}, cancel_grace_s=0.2
    )
    await within(caller.wait_for_agents("sleeper"))
    token = CancellationToken()

    async def call(key: str) -> None:
        await caller.send_message(Number(60_000), agent("sleeper", key), cancellation_token=token)

    for give_up in ("wait_for", "cancel", "token"):
        if give_up == "wait_for":
            waiting = asyncio.ensure_future(asyncio.wait_for(call(give_up), 0.3))
            expected: type[BaseException] = TimeoutError
        else:
            waiting = asyncio.ensure_future(call(give_up))
            expected = asyncio.CancelledError
        await target.report("handling")
        if give_up == "cancel":
            waiting.cancel()
        elif give_up == "token":
            token.cancel()
        with pytest.raises(expected):
            await within(waiting)
        await target.report("told to stop")
        await target.report("cancelled")
