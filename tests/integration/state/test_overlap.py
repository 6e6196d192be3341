"""Callers that write again at once form two groups only while PostgreSQL's commits are short beside their work."""

import asyncio

import pytest

from zmqagents._platform import environment
from zmqagents.state import open_store
from zmqagents.state.records import Transaction, Write

WORK_US = 200
NEAR_US, FAR_US = 1_000, 20_000


class Callers:
    """Writes to a real store, on a clock that only the commits and the callers' work advance."""

    def __init__(self, url):
        self.store = open_store(url)
        self.now_us, self.commit_us = 0, NEAR_US
        self.sizes, self.committed = [], set()
        self._transact, self.store.engine.transact = self.store.engine.transact, self.transact

    async def transact(self, transactions):
        end_us = self.now_us + self.commit_us
        applied = await self._transact(transactions)
        self.now_us = max(self.now_us, end_us)
        if keys := [write.key for transaction in transactions for write in transaction.writes]:
            self.sizes.append(len(keys))
            self.committed.update(keys)
        return applied

    def write(self, key, *, is_step=True):
        return self.store.submit([Transaction([Write(key, None, None)])], has_sequel=True, is_step=is_step)

    async def usual_batch(self, callers):
        async def run(caller):
            for step in range(30):
                await self.write(f"{caller}/{step}")
                assert f"{caller}/{step}" in self.committed
                self.now_us += WORK_US

        self.sizes, self.committed = [], set()
        await asyncio.gather(*map(run, range(callers)))
        return max(self.sizes[-10:])


@pytest.fixture
async def callers(engine_url, monkeypatch):
    callers = Callers(engine_url)
    monkeypatch.setattr(environment.current, "uptime_us", lambda: callers.now_us)
    yield callers
    await callers.store.close()


async def test_many_callers_form_two_groups_only_while_their_server_is_near(callers, engine_url):
    near = 9 if engine_url.startswith("postgresql") else 16
    assert await callers.usual_batch(16) == near
    callers.commit_us = FAR_US
    assert await callers.usual_batch(16) == 16
    callers.commit_us = NEAR_US
    assert await callers.usual_batch(16) == near


async def test_few_callers_stay_one_group(callers):
    assert await callers.usual_batch(11) == 11


async def test_groups_do_not_split_up_a_backlog_of_other_writes(callers):
    await callers.usual_batch(16)
    await asyncio.gather(*(callers.write(f"key/{number}", is_step=number >= 500) for number in range(516)))
    assert max(callers.sizes) > 500
