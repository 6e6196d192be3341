"""A host in another language may lack the feature ``jobs``, and need not be a quiet member as C# is."""

from unittest import mock

import pytest

from tests.support.agents import Counter, agent
from tests.support.clusters import eventually, joined_peers, within
from tests.support.internals import lifecycle_of
from tests.support.messages import Number
from tests.twins.store import MemoryStore
from zmqagents import StateError, UnsupportedError
from zmqagents.protocol.wire.records import RUNS_JOBS
from zmqagents.runtime.cluster import membership

COUNTER = agent("counter")


@pytest.fixture
async def caller(wired):
    with mock.patch.object(membership, "FEATURES", membership.FEATURES - {RUNS_JOBS}):
        await wired.host(Counter)
    caller = await wired.host()
    await eventually(lambda: joined_peers(caller) == 1)
    return caller


async def test_job_is_refused_whichever_host_is_the_home(wired, caller):
    await wired.host(Counter, state=MemoryStore())
    await eventually(lambda: joined_peers(caller) == 2)
    for key in range(16):
        with pytest.raises(StateError, match="can't run jobs"):
            await within(caller.submit(Number(1), agent("counter", str(key))))


async def test_agent_can_be_forgotten(caller):
    await within(caller.send_message(Number(5), COUNTER))
    await within(caller.forget(COUNTER))
    assert await within(caller.send_message(Number(1), COUNTER)) == Number(1)


async def test_conversations_are_not_asked_for(caller):
    with pytest.raises(UnsupportedError, match="no conversations"):
        await within(lifecycle_of(caller).running.summaries.of("counter/"))
