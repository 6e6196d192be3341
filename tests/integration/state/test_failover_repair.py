"""The processes of a cluster repeat what a replica lacks, and say what they can't."""

from __future__ import annotations

import asyncio
import logging
import uuid
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.state.stored import live_row, opened, values
from tests.support.clusters import eventually, within
from tests.support.ports import free_port
from tests.support.replication import lost_writes
from zmqagents import ZmqAgentRuntime, concurrency, step, wait_for_job
from zmqagents.state import ABSENT, Change, StoredRecord, Transaction, Write, recovery
from zmqagents.state.reads import INTERNAL_QUEUE
from zmqagents.state.recovery import stored_rows

pytestmark = pytest.mark.integration


@pytest.fixture(params=["redis", "postgresql"])
def url(request):
    return request.getfixturevalue(f"{request.param}_server").fresh_url()


class Packer(RoutedAgent):
    @rpc
    async def on_item(self, message: str, ctx: MessageContext) -> str:
        await asyncio.sleep(60 if message == "sold out" else 0.6)  # its parent is suspended meanwhile
        return message


@concurrency(per_agent=1)
class Customer(RoutedAgent):
    def __init__(self, parcels):
        super().__init__("Orders.")
        self.parcels = parcels
        self.orders = 0

    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> int:
        if message:
            await wait_for_job(await self.runtime.submit(message, AgentId("packer", self.id.key)))
            await step("ship", self.parcels.append, self.id.key)
            self.orders += 1
        return self.orders

    async def save_state(self):
        return {"orders": self.orders}

    async def load_state(self, state):
        self.orders = state["orders"]


@asynccontextmanager
async def shop_and_warehouse(url, parcels):
    options = {"cluster": uuid.uuid4().hex, "discovery": "none", "listen": "loopback", "state": url}
    port = free_port()
    shop = ZmqAgentRuntime(**options, port=port)
    await Customer.register(shop, "customer", lambda: Customer(parcels))
    async with shop:
        warehouse = ZmqAgentRuntime(**options, seeds=[f"tcp://127.0.0.1:{port}"], drain_timeout_s=0)
        await Packer.register(warehouse, "packer", lambda: Packer("Packs."))
        async with warehouse:
            await shop.wait_for_agents("packer")
            await warehouse.wait_for_agents("customer")
            yield shop, warehouse


def errors_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


async def test_jobs_that_two_workers_have_written_stay_ended(url, caplog):
    parcels = []
    customers = [AgentId("customer", key) for key in "abc"]
    async with shop_and_warehouse(url, parcels) as (shop, _):
        with lost_writes(url):
            cancelled = await shop.submit("sold out", customers[0])
            jobs = [await shop.submit("tea", customer) for customer in customers]
            assert await within(asyncio.gather(*(job.result() for job in jobs))) == [1, 1, 1]
            assert await cancelled.cancel()
        await eventually(lambda: "lost writes of 2 processes" in caplog.text)
        assert [(await job.status()).state for job in (cancelled, *jobs)] == ["cancelled", *["succeeded"] * 3]
        assert [await shop.send_message("", customer) for customer in customers] == [1, 1, 1]
    assert sorted(parcels) == ["a", "b", "c"]
    assert await values(url) == {str(customer): b'{"orders":1}' for customer in customers}
    assert errors_in(caplog) == []


async def test_worker_that_has_ended_with_its_lost_writes_is_reported(redis_server, caplog):
    url = redis_server.fresh_url()
    async with shop_and_warehouse(url, []) as (shop, warehouse):
        with lost_writes(url):
            await shop.send_message("", AgentId("customer", "a"))
            await warehouse.stop()
        await eventually(lambda: errors_in(caplog))
    [error] = errors_in(caplog)
    assert f"1 processes ({warehouse.config.instance_id}) ended around" in error


def job(version, state):
    return Write("job", version - 1 or ABSENT, StoredRecord("job", version, state, 0, b"", b""))


async def activation(store):
    """Claims a row as an agent does, and returns a function that commits to it."""

    async def commit(value, *writes):
        return await store.transact([Transaction(writes, [Change("a/1", row.version, value)])]) == [True]

    store.engine.hold("a/1")
    [row] = await store.claim(["a/1"])
    return commit


@pytest.mark.parametrize("cause", ["its predecessor has ended", "its log has overflowed"])
async def test_state_is_not_restored_without_the_end_of_its_job(url, cause, caplog, monkeypatch):
    async with opened(url) as store, AsyncExitStack() as processes:
        first = store if cause == "its log has overflowed" else await processes.enter_async_context(opened(url))
        commit = await activation(first)
        assert await commit(b"old", job(1, "pending"))
        unrelated = await live_row(store, "a/2")
        monkeypatch.setattr("zmqagents.state.journal.MAX_BYTES", 0 if first is store else 1 << 20)
        with lost_writes(url):
            assert await commit(b"with the job", job(2, "finished"))
            await processes.aclose()
            commit = commit if first is store else await activation(store)
            assert await commit(b"with the job and a call")
            await unrelated(b"restored")
        assert not await commit(b"stale")
        assert [record.queue for record in await store.get_records(["job"])] == ["pending"]
    assert await values(url) == {"a/1": b"old", "a/2": b"restored"}
    [error] = errors_in(caplog)
    assert "1 agents have an older state (a/1)" in error
    assert "?replicas=N" in error


async def test_agents_that_have_left_or_were_forgotten_are_repaired(url, caplog):
    async with opened(url) as store:
        await (await live_row(store, "a/forgotten"))(bytes(100_000))
        with lost_writes(url):
            await (await live_row(store, "a/idle"))(b"saved")
            store.engine.release("a/idle")
            await store.forget(["a/forgotten"])
        assert await store.get_records(["job"]) == [None]
        assert await store.queued_records(INTERNAL_QUEUE, (0, ""), 9) == [], "its chunks are gone too"
    assert await values(url) == {"a/idle": b"saved"}
    assert errors_in(caplog) == []


def asking(peer):
    """Returns an ``ask_peers`` for a cluster with one other process."""

    async def ask():
        await peer.check_session()
        return True

    return ask


async def test_process_that_has_lost_nothing_reads_only_after_the_repair(url):
    async with opened(url) as writer, opened(url) as reader:
        await reader.transact([Transaction([job(1, "pending")])])
        reader.recovery.ask_peers = asking(writer)
        await writer.open()
        with lost_writes(url):
            await writer.transact([Transaction([job(2, "finished")])])
        await reader.engine.close()  # as a failover does
        assert [record.queue for record in await reader.get_records(["job"])] == ["finished"]


async def state_of_job(store):
    [record] = await store.get_records(["job"])
    return record.queue


async def submit_and_finish(submitter, worker):
    assert await submitter.transact([Transaction([job(1, "pending")])]) == [True]
    assert await worker.transact([Transaction([job(2, "finished")])]) == [True]


@pytest.mark.parametrize("earlier", ["a failover", "a broken connection"])
async def test_process_that_waits_for_its_peers_notices_a_failover_when_asked(url, earlier, caplog):
    slow_peer = asyncio.Event()
    async with opened(url) as submitter, opened(url) as worker:
        await submitter.open()
        await worker.open()
        submitter.recovery.ask_peers = slow_peer.wait
        worker.recovery.ask_peers = asking(submitter)
        if earlier == "a failover":
            with lost_writes(url):
                await submit_and_finish(submitter, worker)
        with lost_writes(url):
            if earlier == "a broken connection":
                await submit_and_finish(submitter, worker)
                await submitter.engine.close()
            reading = asyncio.create_task(state_of_job(submitter))
            await eventually(lambda: submitter.recovery.is_asking)

        await within(worker.get_records(["job"]))
        slow_peer.set()
        assert await within(reading) == "finished"
    assert errors_in(caplog) == []


async def test_peers_are_asked_again_if_a_second_failover_follows_their_responses(url, caplog):
    async def ask_and_lose_the_post():
        with lost_writes(url):
            await submitter.check_session()
        await worker.engine.close()  # as a failover does
        worker.recovery.ask_peers = asking(submitter)
        return True

    async with opened(url) as submitter, opened(url) as worker:
        await submitter.open()
        await worker.open()
        with lost_writes(url):
            await submit_and_finish(submitter, worker)
        slow_peer = asyncio.Event()
        submitter.recovery.ask_peers = slow_peer.wait
        worker.recovery.ask_peers = ask_and_lose_the_post

        await within(worker.get_records(["job"]))
        slow_peer.set()
        assert await state_of_job(submitter) == "finished"
    assert errors_in(caplog) == []


async def test_large_replay_outlasts_the_timeout_of_a_request(redis_server, monkeypatch):
    async def slowly(*arguments):
        await asyncio.sleep(0.6)
        return await stored_rows(*arguments)

    url = redis_server.fresh_url()
    async with opened(url) as store:
        await store.open()
        with lost_writes(url):
            await store.transact([Transaction([job(1, "pending")])])
        monkeypatch.setattr(recovery, "stored_rows", slowly)
        monkeypatch.setattr(recovery, "REPLAY_BYTES_PER_S", 1)
        monkeypatch.setattr(store, "_timeout_s", 0.4)
        assert [record.queue for record in await store.get_records(["job"])] == ["pending"]


async def test_deleted_state_that_was_in_chunks_is_repaired_without_an_error(url, caplog):
    async with opened(url) as store:
        write = await live_row(store, "a/1")
        await write(bytes(100_000))
        with lost_writes(url):
            await write(b"")
            store.engine.release("a/1")
        assert await store.get_records(["job"]) == [None]
    assert await values(url) == {}
    assert errors_in(caplog) == []


async def test_writes_that_a_process_has_posted_before_its_end_are_repeated_by_another(url, monkeypatch):
    async def end():
        raise asyncio.CancelledError

    async with opened(url) as store:
        await store.open()
        with lost_writes(url):
            await store.transact([Transaction([job(1, "pending")])])
        store.recovery.ask_peers = end
        with pytest.raises(asyncio.CancelledError):
            await store.engine.get_records(["job"])
        monkeypatch.setattr("zmqagents.state.recovery.PATIENCE_S", -60)
        async with opened(url) as successor:
            assert [record.queue for record in await successor.get_records(["job"])] == ["pending"]
