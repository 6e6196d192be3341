"""Once a partition has healed and the duplicates have yielded, the surviving instances are left alone."""

import asyncio
from itertools import product
from unittest import mock

import pytest

from tests.support.agents import Counter, agent
from tests.support.clusters import eventually, joined_peers, node_of
from tests.support.internals import registry_of
from tests.support.messages import Number
from tests.unit.runtime.activations.faulty_store import FaultyStore
from zmqagents.protocol.agents.claims import RIVAL_RETRY_S, Claims

COUNTERS = [agent("counter", str(number)) for number in range(20)]


async def count_all(caller, amount=1):
    return await asyncio.gather(*(caller.send_message(Number(amount), counter) for counter in COUNTERS))


async def keep_in_use(caller):
    for _ in range(20):
        await asyncio.sleep(RIVAL_RETRY_S / 10)  # in virtual time
        await count_all(caller, 0)


def instances_on(hosts):
    return [dict(registry_of(host).catalog.instances) for host in hosts]


@pytest.mark.slow
async def test_no_agent_is_evicted_again_after_five_hosts_have_reunited(wired):
    store = FaultyStore()
    hosts = [await wired.host(Counter, state=store, heartbeat_s=0.5, zmtp_heartbeat_s=0.25) for _ in range(5)]
    await eventually(lambda: [joined_peers(host) for host in hosts] == [4] * 5)
    ids = [node_of(host).node_id for host in hosts]
    for pair in product(ids[:2], ids[2:]):
        wired.hub.cut(*pair)
    await eventually(lambda: [joined_peers(host) for host in hosts] == [1, 1, 2, 2, 2])
    await count_all(hosts[0])
    await count_all(hosts[-1])
    with mock.patch.object(Claims, "_resolved"):  # as if each loser sent its DISCLAIM to a later home
        for pair in product(ids[:2], ids[2:]):
            wired.hub.heal(*pair)
        await eventually(lambda: [joined_peers(host) for host in hosts] == [4] * 5)
        await keep_in_use(hosts[0])
    await keep_in_use(hosts[0])

    instances = instances_on(hosts)
    await keep_in_use(hosts[0])
    assert instances_on(hosts) == instances
    assert await count_all(hosts[0]) == [Number(3)] * len(COUNTERS)
