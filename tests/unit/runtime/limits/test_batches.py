"""A script's batch of calls: larger than the windows, behind a slow start, or left behind by its script."""

import asyncio
from collections import Counter

import pytest
from autogen_core import AgentId, CancellationToken, MessageContext, RoutedAgent, rpc

from tests.support.clusters import node_of
from tests.unit.runtime.limits.lab import MODEL, Model, now_s, queue, run
from zmqagents import BackpressureError, CallTimeoutError, Concurrency, ConfigError, PeerLost, concurrency
from zmqagents.config import RuntimeConfig
from zmqagents.protocol.link.calls import CallLimits

# -- beyond the window ---------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_equal_hosts_share_a_batch_that_exceeds_their_windows(lab):
    lab.limits = Concurrency()
    await lab.host("a", 10)
    await lab.host("b", 10)
    caller = await lab.caller(2)
    await queue(caller, ["earlier"])
    await asyncio.sleep(3)  # until its host has announced that load
    shares = Counter(await (await queue(caller, "x" * 3_000)))
    assert abs(shares["a"] - shares["b"]) <= 10
    assert node_of(caller).agents.state.unsent == {}


# -- a slow start --------------------------------------------------------------------------------------------------


class Relay(RoutedAgent):
    @rpc
    async def on_prompt(self, message: str, ctx: MessageContext) -> str:
        return await self.send_message(message, MODEL)


async def loading(lab, **settings):
    """A caller whose window to the only host is full for 50 s, and that host."""
    host = await lab.host("box", 50)
    await Relay.register(host, "keyed", lambda: Relay("Has a key"))
    caller = await lab.cluster.host(**lab.settings, **settings)
    await caller.wait_for_agents("keyed")
    node_of(caller).pending._limits = CallLimits(window_calls=1, nested=1).by_window()
    lab.admitted = await queue(caller, ["first"])
    return caller, host


async def test_only_calls_to_a_stateless_type_outlast_the_default_timeout(lab):
    caller, _ = await loading(lab)
    agents = [MODEL, AgentId("keyed", "a")] * 2
    calls = [asyncio.ensure_future(run(caller, "a", "call", agent)) for agent in agents]
    await asyncio.sleep(32)
    assert [call.done() and type(call.exception()) for call in calls] == [False, BackpressureError] * 2
    assert await calls[0] == "box"
    calls[2].cancel()


@pytest.mark.parametrize("timeout_s", [5, 30, 30.0])
async def test_timeout_that_the_program_sets_still_applies(lab, timeout_s):
    caller, _ = await loading(lab, send_timeout_s=timeout_s)
    began_s = now_s()
    with pytest.raises(BackpressureError, match="send_timeout_s"):
        await run(caller, "a")
    assert now_s() - began_s == pytest.approx(timeout_s, abs=0.1)


async def test_call_from_a_handler_still_fails(lab):
    caller, _ = await loading(lab)
    await Relay.register(caller, "relay", lambda: Relay("Calls the model"))
    results = await queue(caller, "ab", "call", AgentId("relay", "a"))
    assert isinstance((await results)[-1], BackpressureError)


async def test_waiting_call_ends_at_its_deadline_or_its_cancellation(lab):
    caller, _ = await loading(lab)
    began_s, token = now_s(), CancellationToken()
    asyncio.get_running_loop().call_later(40, token.cancel)
    results = [await queue(caller, "a", timeout_s=40), await queue(caller, "b", cancellation_token=token)]
    assert [type((await result)[0]) for result in results] == [CallTimeoutError, asyncio.CancelledError]
    assert now_s() - began_s < 41


async def test_waiting_call_goes_to_another_host_when_its_own_is_lost(lab):
    caller, host = await loading(lab)
    result = await queue(caller, "a")
    await asyncio.sleep(40)
    await lab.host("other", 1)
    lab.cluster.kill(host)
    assert await asyncio.wait_for(result, 10) == ["other"]
    assert set(map(type, await lab.admitted)) == {PeerLost}


# -- handlers that block -------------------------------------------------------------------------------------------


async def test_response_does_not_wait_for_later_handlers_that_block(lab):
    await lab.host("box", 0.3)
    caller, runs_at_response = await lab.caller(), []
    await run(caller, "block")

    async def call():
        await run(caller, "block")
        runs_at_response.append(len(lab.runs))

    await asyncio.gather(*(call() for _ in range(20)))
    assert runs_at_response[0] <= 5


async def test_responses_leave_during_a_turn_that_handlers_block(lab, monkeypatch):
    lab.limits = Concurrency(per_process=1, max_queued=100)  # so the handlers of a burst run in one turn
    node, caller = node_of(await lab.host("box", 0.15)), await lab.caller()
    await run(caller, "block")
    runs_at_sending, transmit = set(), node.transmit
    monkeypatch.setattr(node, "transmit", lambda now_s: runs_at_sending.add(len(lab.runs)) or transmit(now_s))
    await (await queue(caller, ["block"] * 5))
    assert runs_at_sending >= {2, 3, 4, 5, 6}


async def test_cancellations_are_read_between_handlers_that_block(lab):
    await lab.host("box", 0.3)
    caller, token = await lab.caller(), CancellationToken()
    await run(caller, "block")
    calls = [asyncio.ensure_future(run(caller, "block", cancellation_token=token)) for _ in range(30)]
    await calls[0]
    token.cancel()
    await asyncio.gather(*calls, return_exceptions=True)
    await asyncio.sleep(10)
    assert len(lab.runs) <= 10


async def test_handlers_that_block_fill_no_queue_with_max_queued(lab):
    lab.limits = Concurrency(per_process=1, max_queued=1)
    await lab.host("box", 0.15)
    caller = await lab.caller()
    await run(caller, "block")
    assert await (await queue(caller, ["block"] * 5)) == ["box"] * 5


# -- a caller that is gone -----------------------------------------------------------------------------------------


def warnings_in(caplog):
    return [text for text in caplog.messages if "drop_abandoned" in text]


async def end(lab, caller, how):
    if how == "kill":
        lab.cluster.kill(caller)
    else:
        await caller.stop()


@pytest.mark.parametrize("how", ["kill", "stop"])
async def test_drop_abandoned_drops_only_the_queued_calls_of_that_caller(lab, how, caplog):
    lab.limits = Concurrency(per_process=1, drop_abandoned=True)
    caller, host = await lab.stuck()
    job = await caller.submit("job", MODEL)
    await queue(caller, "x" * 20)
    other = await queue(await lab.caller(), ["other"])
    await end(lab, caller, how)
    assert (await other, await host.job(MODEL, job.id).result()) == (["slow"], "slow")
    assert sorted(lab.ran_at("slow")) == ["first", "job", "other"]
    assert not warnings_in(caplog)


async def test_drop_abandoned_lets_a_running_handler_finish(lab):
    lab.limits = Concurrency(per_process=1, drop_abandoned=True)
    began_s = now_s()
    caller, host = await lab.stuck()
    await end(lab, caller, "stop")
    await run(host, "next")
    assert now_s() - began_s > 10


@pytest.mark.parametrize(("choice", "count", "warnings"), [(None, 10, 1), (None, 9, 0), (False, 10, 0)])
async def test_abandoned_calls_otherwise_run_and_many_cause_a_warning(lab, caplog, choice, count, warnings):
    lab.limits = Concurrency(per_process=1, drop_abandoned=choice)
    caller, _ = await lab.stuck()
    await queue(caller, "x" * count)
    await end(lab, caller, "stop")
    await asyncio.sleep(60)
    assert len(lab.runs) == 1 + count
    assert ["10 queued calls to 'model'" in text for text in warnings_in(caplog)] == [True] * warnings


async def test_drop_abandoned_is_read_from_the_decorator(lab):
    @concurrency(per_process=1, drop_abandoned=True)
    class Dropping(Model):
        pass

    host = await lab.cluster.host()
    await Dropping.register(host, "model", lambda: Dropping(lab, "box", 5))
    caller = await lab.caller()
    await queue(caller, "abc")
    await caller.stop()
    await asyncio.sleep(20)
    assert lab.ran_at("box") == ["a"]


def test_drop_abandoned_is_a_key_of_the_setting_and_must_be_a_bool():
    assert RuntimeConfig(concurrency={"model": {"drop_abandoned": True}}).concurrency["model"].drop_abandoned
    with pytest.raises(ConfigError, match="drop_abandoned='yes': write True or False"):
        concurrency(drop_abandoned="yes")
