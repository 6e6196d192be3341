"""Clean-ups, children, races and stored failures, through kills and deploys of real processes."""

import asyncio
import signal
from datetime import UTC, datetime
from functools import partial

import pytest

from tests.support.clusters import eventually, within
from tests.support.effort import soak
from tests.support.merchants import MERCHANT, WAREHOUSE, began, remaining_steps, start_merchant
from tests.support.timeouts import NEVER_S
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import JobCancelledError

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.parametrize("engine_url", ["sqlite", *soak("redis", "postgresql")], indirect=True),
]

RACE_S = 5  # ample for a kill and a signal
BILLING = """
from dataclasses import dataclass
from decimal import Decimal

@dataclass
class Receipt:
    amount: Decimal

class DeclinedError(Exception):
    def __init__(self, code, receipt):
        super().__init__(f"declined with {code}")
        self.code, self.receipt = code, receipt

RECEIPT = Receipt(Decimal("9.90"))

async def charge(work):
    await work("charge")
    return RECEIPT

async def decline(work):
    await work("tip")
    raise DeclinedError(51, RECEIPT)
"""


@pytest.fixture
async def caller(cluster, engine_url):
    return await cluster.host(state=engine_url)


@pytest.fixture
def start(cluster, launch, engine_url, caller):
    return partial(start_merchant, cluster, launch, engine_url)


async def test_clean_up_continues_after_a_kill(caller, start):
    first = await start(holds=["refund"])
    job = await caller.submit("order", MERCHANT)
    await reach(job, "waiting")
    assert await job.cancel()
    assert await began(first, 4) == ["charge", "reserve", "unreserve", "refund"]
    await first.end()
    with pytest.raises(JobCancelledError):
        await within(job.result())
    second = await start()
    assert await began(second, 2) == ["refund", "apologize"]
    assert await remaining_steps(second) == []
    assert (await job.status()).state == "cancelled"
    assert [one.name for one in await job.steps()] == ["charge", "reserve", "unreserve", "refund", "apologize"]


@pytest.mark.parametrize("victim", ["child", "parent"])
async def test_parent_continues_if_a_worker_is_killed_before_it_is_woken(caller, start, victim):
    shop, warehouse = await asyncio.gather(
        start(), start(hosts=["warehouse"], holds=["pack"], dies_before_waking=victim == "child")
    )
    await within(caller.wait_for_agents("warehouse"))
    job = await caller.submit("parent", MERCHANT)
    assert (await began(shop, 1), await began(warehouse, 1)) == (["charge"], ["pack"])
    await reach(job, "waiting")
    if victim == "parent":
        await shop.end()
    await warehouse.tell("release")
    if victim == "parent":
        await reach(caller.job(WAREHOUSE, "child"), "succeeded")
        shop = await start()
    else:
        assert await warehouse.exit_code() == -signal.SIGKILL
    assert await within(job.result()) == "pack ship"
    assert await remaining_steps(shop) == ["ship"]


async def test_race_is_decided_by_what_came_first_while_no_worker_ran(caller, start):
    first = await start()
    decided, early, late = jobs = [await caller.submit(f"race {RACE_S}", MERCHANT) for _ in range(3)]
    await decided.signal("bid")
    assert await began(first, 1) == ["sell"]
    deadline = max([(await reach(job, "waiting")).due for job in (early, late)])
    await reach(decided, "waiting")
    await first.end()
    await early.signal("bid")
    await eventually(lambda: (datetime.now(UTC) - deadline).total_seconds() > 0.1)
    await late.signal("bid")
    second = await start()
    for job in jobs:
        await job.signal("close")
    assert [await within(job.result()) for job in jobs] == ["sell", "sell", "expire"]
    assert sorted(await remaining_steps(second)) == ["expire", "sell"]


async def test_stopping_worker_finishes_its_step_and_hands_the_job_over(caller, start):
    old = await start(holds=["b"], drain_timeout_s=NEVER_S, instance_id="old")
    job = await caller.submit("run a b c d", MERCHANT)
    assert await began(old, 2) == ["a", "b"]
    new = await start(instance_id="new")
    await old.ask("await_hosts", count=2)
    old.signal(signal.SIGTERM)
    await eventually(lambda: any(peer.draining for peer in caller.peers()))
    await old.tell("release")
    assert await within(job.result()) == "a b c d"
    assert await old.exit_code() == 0
    assert await remaining_steps(new) == ["c", "d"]
    status = await job.status()
    assert (status.host, status.attempts) == ("new", 1)


async def test_result_and_exception_survive_a_move_of_their_module(caller, start, tmp_path):
    for module in ("billing", "payments"):
        (tmp_path / module).mkdir()
        (tmp_path / module / f"{module}.py").write_text(BILLING)
    old = await start(billing=[str(tmp_path / "billing"), "billing"])
    job = await caller.submit("pay", MERCHANT)
    await reach(job, "waiting")
    assert await remaining_steps(old) == ["charge", "tip"]
    new = await start(billing=[str(tmp_path / "payments"), "payments"])
    await job.signal("approval")
    assert await within(job.result()) == "payments payments 51 True"
    assert await remaining_steps(new) == []
