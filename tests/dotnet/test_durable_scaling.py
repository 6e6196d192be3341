"""A sidecar and a C# host that join during a backlog take their shares of it, and each agent keeps its order."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, rpc

from tests.dotnet.ledgers import new_site
from tests.dotnet.programs import MARKS
from tests.support.clusters import eventually
from tests.support.ledgers import Act, ledger
from tests.support.timeouts import DEADLINE_S

pytestmark = [*MARKS, pytest.mark.slow]

KEYS = [f"key-{number}" for number in range(40)]
ENTRIES = list("abcde")
TOTAL = len(KEYS) * len(ENTRIES)


@pytest.mark.parametrize(
    ("way", "slots"),
    [
        ("job", None),
        *(pytest.param(*case, marks=pytest.mark.soak) for case in [("job", 4), ("event", None), ("event", 4)]),
    ],
)
async def test_sidecar_and_host_that_join_share_a_backlog(tmp_path_factory, tmp_path, way, slots) -> None:
    have_joined = asyncio.Event()
    hosts = Counter()

    class Model(RoutedAgent):
        @rpc
        async def answer(self, message: str, ctx: MessageContext) -> str:
            hosts[message] += 1
            await have_joined.wait()
            await asyncio.sleep(0.025 * (slots or len(KEYS)))
            return ""

    limits = {"ledger": {"per_process": slots}} if slots else {}
    async with new_site(tmp_path_factory, tmp_path) as site:
        caller = await site.start_caller()
        await Model.register(caller, "model", lambda: Model("takes its time"))
        await asyncio.gather(site.python("sidecar", concurrency=limits), site.sharp())
        await caller.wait_for_agents("ledger", timeout_s=DEADLINE_S)
        for entry in ENTRIES:
            act = Act("ask the model", entry)
            if way == "job":
                await asyncio.gather(*(caller.submit(act, ledger(key)) for key in KEYS))
            else:
                await asyncio.gather(*(caller.publish_message(act, TopicId("acts", key), durable=True) for key in KEYS))
        await eventually(lambda: hosts.total() == (slots or len(KEYS)))

        sidecar, host = await asyncio.gather(site.python("sidecar", concurrency=limits), site.sharp())
        await caller.wait_for_agents("ledger", 2, timeout_s=DEADLINE_S)
        have_joined.set()
        await eventually(lambda: hosts.total() >= TOTAL)
        [peer] = [peer for peer in caller.peers() if peer.instance_id == sidecar.name]
        by_new_sidecar = sum(row.count for row in (await caller.stats(peer)).handled)
        for key in KEYS:
            await site.reads(",".join(ENTRIES), key=key)

    assert hosts.total() == TOTAL
    # Each should get about half of the keys, but their hashes differ from run to run.
    assert hosts[host.name] > TOTAL / 10
    assert by_new_sidecar > TOTAL / 20
