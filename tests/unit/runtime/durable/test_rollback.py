"""With ``per_agent=1``, the changes of a message that will be retried reach neither the store nor the next host."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest
from autogen_core import MessageContext, rpc

from tests.support.clusters import eventually, joined_peers, node_of
from tests.support.internals import registry_of
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.workers import SERIAL, Serial, Work, done_by, gates, started
from zmqagents import step
from zmqagents.errors import StoreError
from zmqagents.runtime.durable.attempt import executor


class Connection(MemoryRecordStore):
    """Once it is cut, a request hangs until the gate "response" is set. It then fails if the cut has lasted."""

    is_cut = is_hanging = False

    @asynccontextmanager
    async def _call(self):
        if self.is_cut:
            self.is_hanging = True
            await gates["response"].wait()
        if self.is_cut:
            raise StoreError("no response")
        async with super()._call():
            yield


class Stepper(Serial):
    @rpc
    async def on_work(self, message: Work, ctx: MessageContext) -> None:
        started.append(message.name)
        self.done.append(message.name)
        await step("wait", gates[message.gate].wait)


async def successor_of(wired, host, data):
    successor = await wired.host(Serial, state=MemoryRecordStore(data))
    await eventually(lambda: joined_peers(host) == 1 and len(node_of(host).directory.hosts("serial")) == 2)
    return successor


async def test_interrupted_reminder_is_rolled_back(wired, host, data):
    await host.remind(SERIAL, Work("a", gate="g"), in_s=0)
    await eventually(lambda: started)
    successor = await successor_of(wired, host, data)
    await host.stop()
    await eventually(lambda: len(started) == 2)
    assert await done_by(successor, SERIAL) == ["a"]
    gates["g"].set()


async def test_state_is_not_handed_over_if_the_commit_of_a_message_fails(wired, data):
    store = Connection(data)
    host = await wired.host(Serial, state=store)
    call = asyncio.ensure_future(host.send_message(Work("a", gate="g"), SERIAL, message_id="a"))
    await eventually(lambda: started)
    store.is_cut = True
    gates["g"].set()
    await eventually(lambda: registry_of(host).catalog.states.get(str(SERIAL)).saving)
    flush = asyncio.ensure_future(registry_of(host).catalog.states.flush(str(SERIAL)))
    await asyncio.sleep(0)
    gates["response"].set()
    assert await flush
    with pytest.raises(Exception, match="its state was"):
        await call
    store.is_cut = False


async def test_job_that_is_stopped_while_it_stores_a_step_is_rolled_back(wired, data, monkeypatch):
    monkeypatch.setattr(executor, "RELEASE_S", 0.05)
    store = Connection(data)
    host = await wired.host(state=store, drain_timeout_s=0.05)
    await Stepper.register(host, "serial", Stepper)
    await host.submit(Work("a", gate="g"), SERIAL, job_id="a")
    await eventually(lambda: started)
    successor = await successor_of(wired, host, data)
    activation = registry_of(host).catalog.states.get(str(SERIAL))
    store.is_cut = True
    gates["g"].set()
    await eventually(lambda: store.is_hanging)
    stopping = asyncio.ensure_future(host.stop())
    await eventually(lambda: activation.ended or activation.saving)
    store.is_cut = False
    gates["response"].set()
    await stopping
    await successor.job(SERIAL, "a").result()
    assert await done_by(successor, SERIAL) == ["a"]
