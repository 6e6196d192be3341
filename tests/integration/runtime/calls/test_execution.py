"""A call that may have run is never reported as not executed, and a deadline restarts no factory."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import DefaultInterventionHandler
from autogen_core.exceptions import UndeliverableException

from tests.support.agents import Counter, Echo, Patient, agent
from tests.support.clusters import within
from tests.support.messages import Number, Text
from zmqagents import CallTimeoutError, PeerLost, RemoteCallError

pytestmark = pytest.mark.integration


async def test_retry_that_finds_no_host_reports_the_lost_attempt(cluster, launch):
    caller = await cluster.host(discovery_timeout_s=0.1)
    host = await launch("teller", cluster=cluster.name, discovery="none", seeds=cluster.endpoints())
    await host.report("started")
    await caller.wait_for_agents("teller")
    call = asyncio.create_task(caller.send_message(Text(""), agent("teller")))
    await host.report("asked")
    host.kill()
    with pytest.raises(PeerLost) as lost:
        await within(call)
    assert lost.value.executed is None
    assert isinstance(lost.value.__cause__, UndeliverableException)


async def test_timeout_of_a_call_that_has_passed_its_interventions_is_unknown(cluster):
    caller = await cluster.host(Patient, intervention_handlers=[DefaultInterventionHandler()])
    with pytest.raises(CallTimeoutError, match="did not respond") as late:
        await caller.send_message(Text("hi"), agent("patient"), timeout_s=1)
    assert late.value.executed is None


async def test_undeliverable_nested_call_says_that_the_outer_handler_ran(cluster, monkeypatch):
    monkeypatch.setattr(Echo, "on_message_impl", lambda self, message, ctx: self.send_message(message, agent("nobody")))
    for caller in await cluster.pair(Echo, discovery_timeout_s=0.05):
        for agent_type, executed in (("nobody", False), ("echo", True)):
            with pytest.raises((UndeliverableException, RemoteCallError)) as failed:
                await caller.send_message(Text("hi"), agent(agent_type))
            assert failed.value.executed is executed


async def test_factory_outlasts_the_deadlines_of_its_callers(cluster):
    go_on, starts = asyncio.Event(), []
    host, caller = await cluster.pair(Echo)

    async def factory():
        starts.append(None)
        await go_on.wait()
        await host.send_message(Text("has no deadline"), agent("echo"))
        return Counter()

    await Counter.register(host, "counter", factory)
    for runtime in (host, caller, host, caller):
        with pytest.raises(CallTimeoutError):
            await runtime.send_message(Number(1), agent("counter"), timeout_s=0.05)
    await caller.send_message(Text("behind the cancellation"), agent("echo"))
    go_on.set()
    assert await within(caller.send_message(Number(2), agent("counter"))) == Number(2)
    assert len(starts) == 1
