"""How a job ends in unusual cases, and how its outcome reaches the submitter."""

import asyncio
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest
from autogen_core import AgentId, MessageContext, rpc

from tests.support.clusters import eventually
from tests.unit.runtime.durable.workers import WORKER, Serial, Work, Worker, done_by, gates, started
from zmqagents import (
    CallTimeoutError,
    JobCancelledError,
    JobFailedError,
    JobNotFoundError,
    MessageTooLargeError,
    RemoteCallError,
    Retry,
    SerializationError,
)

DRAFTER = AgentId("drafter", "1")


class Drafter(Serial):
    @rpc
    async def on_work(self, message: Work, ctx: MessageContext) -> str:
        with suppress(asyncio.CancelledError):
            return await super().on_work(message, ctx)
        return "half a draft"


class QuotaError(Exception):
    pass


async def failing_agent(runtime, error):
    class Failing(Worker):
        @rpc
        async def on_work(self, message: Work, ctx: MessageContext) -> str:
            raise error

    return await Failing().register_instance(runtime, AgentId("failing", "1"))


async def test_job_is_cancelled_although_its_handler_returns(start_host):
    host = await start_host(Drafter)
    job = await host.submit(Work("a", gate="g"), DRAFTER)
    await eventually(lambda: started)
    assert await job.cancel()
    with pytest.raises(JobCancelledError):
        await job.result()
    assert await done_by(host, DRAFTER) == []


async def test_partial_result_at_a_shutdown_is_discarded(start_host):
    first = await start_host(Drafter, drain_timeout_s=0.05)
    job = await first.submit(Work("a", gate="g"), DRAFTER)
    await eventually(lambda: started)
    await first.stop()
    gates["g"].set()
    second = await start_host(Drafter)
    assert await second.job(DRAFTER, job.id).result() == "A"
    assert await done_by(second, DRAFTER) == ["a"]


@pytest.mark.parametrize(("on", "attempts"), [(QuotaError, 2), (RemoteCallError, 2), (KeyError, 1)])
async def test_retry_covers_a_relayed_exception_that_the_host_has_not_registered(host, on, attempts):
    child = await failing_agent(host, QuotaError("spent"))
    job = await host.submit(Work("a", child=str(child)), AgentId("worker", "1"), retry=Retry(2, on, 0.001))
    with pytest.raises(RemoteCallError):
        await job.result()
    status = await job.status()
    assert (status.attempts, status.last_error) == (attempts, f"{__name__}.QuotaError: spent")


@pytest.mark.parametrize(
    ("raised_in", "known_in", "spec", "matches"),
    [
        ("__main__", "worker", None, True),
        ("worker", "__main__", None, True),
        ("__main__", "shop.worker", SimpleNamespace(name="shop.worker"), True),
        ("__main__", "unrelated", None, False),
    ],
)
async def test_exception_of_a_script_matches_its_import(
    host, caller, monkeypatch, *, raised_in, known_in, spec, matches
):
    raised, known = (type("Busy", (Exception,), {"__module__": module}) for module in (raised_in, known_in))
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__file__="shop/worker.py", __spec__=spec))
    if not matches:  # both classes exist, so neither has moved
        sys.modules["__main__"].Busy = raised
        monkeypatch.setitem(sys.modules, "worker", sys.modules["__main__"])
        monkeypatch.setitem(sys.modules, known_in, SimpleNamespace(Busy=known))
    agent = await failing_agent(host, raised())
    caller.register_exception(known)
    job = await caller.submit(Work("a"), agent, retry=Retry(2, known, 0.001))
    errors = await asyncio.gather(job.result(), caller.send_message(Work("a"), agent), return_exceptions=True)
    assert [isinstance(error, known) for error in errors] == [matches, matches]
    assert (await job.status()).attempts == (2 if matches else 1)


@pytest.mark.parametrize("timeout_s", [0, 1e-6, -1])
async def test_short_timeout_polls_a_job(caller, timeout_s):
    job = await caller.submit(Work("a", gate="g"), WORKER)
    with pytest.raises(CallTimeoutError):
        await job.result(timeout_s)
    gates["g"].set()
    assert await job.result() == await job.result(timeout_s) == "A"
    with pytest.raises(JobNotFoundError):
        await caller.job(WORKER, "unknown").result(timeout_s)


async def test_poll_times_out_without_a_host(wired, monkeypatch):
    monkeypatch.setattr("zmqagents.runtime.durable.jobs.handle.LOOKUP_S", 0.01)
    with pytest.raises(CallTimeoutError):
        await (await wired.host()).job(WORKER, "a").result(0)


def spoiled(base, value):
    class Spoiled(base):
        async def save_state(self):
            return {"done": self.done, "extra": value if "bad" in self.done else None}

    return Spoiled


@pytest.mark.parametrize(("base", "attempts"), [(Serial, 1), (Worker, 2)])
@pytest.mark.parametrize("value", [object(), "x" * 2**21], ids=["unserializable", "large"])
async def test_job_that_leaves_an_unstorable_state_is_given_up_early(start_host, base, attempts, value):
    host = await start_host(spoiled(base, value), max_message_bytes=2**20)
    job = await host.submit(Work("bad"), AgentId("spoiled", "1"))
    with pytest.raises(JobFailedError, match=r"""["']\)\. The agent continues from the state in the store$"""):
        await job.result()
    assert (await job.status()).attempts == attempts
    assert await done_by(host, job.agent) == []


@pytest.mark.parametrize(
    ("receipt", "error", "runs"),
    [(object(), SerializationError, 1), ("x" * 2**21, MessageTooLargeError, 3)],
    ids=["unserializable", "large"],
)
async def test_job_with_a_refused_result_is_retried_only_for_its_size(start_host, receipt, error, runs):
    class Careless(Worker):
        @rpc
        async def on_work(self, message: Work, ctx: MessageContext) -> dict:
            started.append(message.name)
            return {"receipt": receipt}

    host = await start_host(Careless, max_message_bytes=2**20)
    job = await host.submit(Work("pay"), AgentId("careless", "1"), retry=Retry(attempts=3, backoff_s=0.01))
    with pytest.raises(error):
        await job.result()
    assert started == ["pay"] * runs


async def test_job_survives_another_job_that_corrupts_the_state(start_host):
    host = await start_host(spoiled(Worker, object()))
    good = await host.submit(Work("good", gate="g"), AgentId("spoiled", "1"))
    with pytest.raises(JobFailedError):
        await (await host.submit(Work("bad"), good.agent)).result()
    gates["g"].set()
    assert await good.result() == "GOOD"
    assert await done_by(host, good.agent) == ["good"]


async def test_long_error_is_shortened_between_words(host):
    job = await host.submit(Work("overloaded " * 100, failures=1), WORKER)
    with pytest.raises(ConnectionResetError):
        await job.result()
    assert (await job.status()).last_error.endswith(" overloaded ...")
