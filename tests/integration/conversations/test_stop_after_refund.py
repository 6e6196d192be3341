"""A user who presses Stop after a refund, and asks again, is not refunded twice. The workers are other processes."""

import asyncio
import json

import pytest

from tests.integration.conversations.conformance.script import Log
from tests.support.clusters import eventually, within
from zmqagents import Retry
from zmqagents.conversations import Conversation, Usage

pytestmark = [pytest.mark.integration, pytest.mark.slow]

FRAMEWORKS = ["pydantic_ai", "langgraph"]
STUCK = ["hang", "slow", "fail"]
"""In the model, in a tool beside the refund, and waiting for a retry."""
ASKING = ["confirm", "close_account"]
"""With ``ask``, and with the framework's own approval."""


async def test_stop_keeps_the_refund_wherever_the_turn_is_and_whether_or_not_its_worker_lives(
    cluster, launch, store, tmp_path
):
    forker, caller = await launch("refunding_hosts"), await cluster.host(state=store)
    settings = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}

    async def start_worker():
        pid = await forker.ask("fork", settings={**settings, "state": store}, logs=str(tmp_path))
        for name in FRAMEWORKS:
            await within(caller.wait_for_agents(name))
        return pid

    async def start_turn(name, then, fate):
        chat = Conversation(caller, name, f"{name}-{then}-{fate}")
        turn = await chat.submit(then, retry=Retry(backoff_s=3_600))
        if then in ASKING:
            assert (await turn.result()).requests
        elif then == "fail":
            await anext(turn.parts(after=1 << 60, with_status=True))
        else:
            await eventually(lambda: "stuck" in Log(tmp_path / chat.id).lines())
            while not any("refund" in step.name for step in await (await turn.job()).steps()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        return turn

    async def start_turns(fate):
        return await within(asyncio.gather(*(start_turn(n, then, fate) for n in FRAMEWORKS for then in STUCK + ASKING)))

    async def stop(turns, places):
        chosen = [turn for turn in turns if turn.conversation.id.split("-")[1] in places]
        assert all(await within(asyncio.gather(*(turn.cancel(keep=True) for turn in chosen))))

    async def outcome_of(turn):
        chat = turn.conversation
        said, results = json.loads((await chat.send("again")).text)
        calls = [line for line in Log(tmp_path / chat.id).lines() if line != "stuck"]
        return chat.id, (said, results, calls, (await chat.history())[1].usage)

    def expected_of(turn):
        then = turn.conversation.id.split("-")[1]
        calls = ["model", "refund", "model"] if then == "slow" else ["model", "refund", "model", "model"]
        paid = 2 if then in ASKING else 1
        return turn.conversation.id, ([then, "again"], ["<refunded>"], calls, Usage(10 * paid, paid))

    pid = await start_worker()
    try:
        alive = await start_turns("alive")
        await stop(alive, STUCK + ASKING)
        killed = await start_turns("killed")
    finally:
        await forker.ask("kill", pid=pid)
    await eventually(lambda: not caller.peers())
    await stop(killed, STUCK)
    pid = await start_worker()
    try:
        await stop(killed, ASKING)  # a dismissal needs a host
        outcomes = await within(asyncio.gather(*map(outcome_of, alive + killed)))
    finally:
        await forker.ask("kill", pid=pid)

    assert dict(outcomes) == dict(map(expected_of, alive + killed))
