"""What statistics, metrics, spans and statuses say of a job that only waits, or whose attempt the runtime ends."""

import asyncio
import logging
from collections import Counter
from datetime import timedelta

import pytest
from autogen_core import EVENT_LOGGER_NAME, AgentId
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.support.clusters import eventually, within
from tests.support.internals import lifecycle_of
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, Soloist, calls, reach, script
from tests.unit.runtime.durable.workers import gates
from zmqagents import Retry, conversations, durable_sleep, step, wait_for_job, wait_for_signal
from zmqagents.runtime.durable.attempt import dormancy
from zmqagents.runtime.inspection.stored import summary_of
from zmqagents.runtime.runtime import internals_of
from zmqagents.runtime.telemetry.metrics import metrics_of

CHILD = AgentId("actor", "child")


class Observed:
    """A host, with all that it has recorded of its handlers."""

    def __init__(self, runtime, exporter):
        self.runtime = runtime
        self._exporter = exporter
        self._counts = lifecycle_of(runtime).running.durable.executor.services.dispatcher._counts
        self._counts.runs.since(0)

    @property
    def errors(self):
        """The errors in the statistics, in the runs and in the spans."""
        return (
            [row.error for row in self._counts.handled.rows() if row.error],
            [run.error.partition(":")[0] for run in self.runs if run.error],
            [span.attributes["error.type"] for span in self.spans if not span.status.is_ok],
        )

    @property
    def runs(self):
        return self._counts.runs.since(0).ended

    @property
    def spans(self):
        return self._exporter.get_finished_spans()

    def marked(self, attribute):
        return Counter(span.name for span in self.spans if span.attributes.get(attribute))


NO_ERRORS = [], [], []


@pytest.fixture
def observe(start_host):
    async def observe(**settings):
        exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        return Observed(await start_host(Actor, Soloist, tracer_provider=provider, **settings), exporter)

    return observe


async def gated(name):
    calls[name] += 1
    await gates[name].wait()


async def for_signal(_):
    await wait_for_signal("go")


async def for_time(_):
    await durable_sleep("nap", 3_600)


async def for_approval(_):
    await wait_for_signal("refund", approvers="managers")


async def for_child(agent):
    await wait_for_job(await agent.runtime.submit(script(for_signal), CHILD))


async def for_child_in_time(agent):
    await wait_for_job(await agent.runtime.submit(script(for_signal), CHILD), timeout_s=3_600)


async def for_child_and_time(agent):
    await asyncio.gather(for_child(agent), for_time(agent))


async def in_task_group(_):
    async with asyncio.TaskGroup() as group:
        group.create_task(wait_for_signal("go"))


# -- waiting


@pytest.mark.parametrize("waiting", [for_signal, for_time, for_approval, for_child, in_task_group])
async def test_waiting_job_is_neither_cancelled_nor_failed(observe, waiting, caplog):
    caplog.set_level(logging.INFO, EVENT_LOGGER_NAME)
    host = await observe()
    await reach(await host.runtime.submit(script(waiting), ACTOR), "waiting")
    await eventually(lambda: "actor/1" in [run.agent for run in host.runs])
    assert host.errors == NO_ERRORS
    assert {run.interruption for run in host.runs} == {"suspended"}
    assert host.marked("zmqagents.job.suspended")["actor/str"] == len(host.runs)
    labels = [dict(labels) for metric in metrics_of(await host.runtime.stats()) for labels in metric.values]
    assert not any("error.type" in one for one in labels)
    assert "MessageHandlerException" not in caplog.text


async def test_dormant_handler_counts_once_although_it_is_evicted(observe, monkeypatch):
    async def long(_):
        for _ in range(dormancy.MIN_ENTRIES):
            await step("item", int)
        await durable_sleep("pause", 0.05)
        calls["warm"] += 1
        await wait_for_signal("go")

    monkeypatch.setattr(dormancy, "STAY_S", 0.05)
    host = await observe()
    job = await host.runtime.submit(script(long), ACTOR)
    await eventually(lambda: calls["warm"])
    await reach(job, "waiting")
    ended = len(host.spans)
    await eventually(lambda: len(host.spans) > ended)
    assert (host.errors, [run.interruption for run in host.runs]) == (NO_ERRORS, ["suspended"] * 2)


@pytest.mark.parametrize("approvers", [None, "managers"])
async def test_turn_that_asks_is_neither_cancelled_nor_failed(observe, approvers):
    async def respond(_):
        return str(await conversations.ask("Pay?", kind="approval", approvers=approvers))

    host = await observe()
    await conversations.host(host.runtime, PlainAgent(respond), adapter=PlainAdapter)
    turn = await conversations.Conversation(host.runtime, "plain", "1").submit("Hello")
    assert (await within(turn.result())).requests
    assert (await conversations.Conversation(host.runtime, "plain", "2").send("Hello")).requests
    assert host.errors == NO_ERRORS


async def test_turn_behind_another_is_not_cancelled_and_has_no_due_time(observe):
    async def respond(_):
        raise ConnectionError

    host = await observe()
    await conversations.host(host.runtime, PlainAgent(respond), adapter=PlainAdapter)
    chat = conversations.Conversation(host.runtime, "plain", "1")
    first = await chat.submit("first", retry=Retry(attempts=2, backoff_s=3_600, max_backoff_s=3_600))
    await eventually(lambda: any(host.errors))
    second = await chat.submit("second")
    await eventually(lambda: any(run.interruption for run in host.runs))
    assert [set(errors) for errors in host.errors] == [{"ConnectionError"}] * 3
    assert ((await first.status()).due is None, (await second.status()).due) == (False, None)


# -- the runtime ends the attempt


async def test_hand_over_is_neither_a_cancellation_nor_a_failure(observe):
    async def pages(_):
        return [await step(name, gated, name) for name in "ab"]

    old = await observe(drain_timeout_s=3_600)
    await old.runtime.submit(script(pages), SOLOIST)
    await eventually(lambda: calls["a"])
    await observe()
    await old.runtime.wait_for_agents("soloist", 2)
    stopping = asyncio.ensure_future(old.runtime.stop())
    await eventually(lambda: lifecycle_of(old.runtime).running.durable.executor._closed)
    gates["a"].set()
    gates["b"].set()
    await within(stopping)
    assert (old.errors, [run.interruption for run in old.runs]) == (NO_ERRORS, ["interrupted"])


@pytest.mark.parametrize("is_job", [True, False], ids=["job", "reminder"])
async def test_end_of_a_drain_is_neither_a_cancellation_nor_a_failure(observe, is_job):
    async def endless(_):
        await step("work", gated, "work")

    host = await observe(drain_timeout_s=0.1)
    if is_job:
        await host.runtime.submit(script(endless), ACTOR)
    else:
        await host.runtime.remind(ACTOR, script(endless), name="once", in_s=0)
    await eventually(lambda: calls["work"])
    await within(host.runtime.stop())
    assert (host.errors, host.marked("zmqagents.job.interrupted")["actor/str"]) == (NO_ERRORS, 1)


# -- what still counts


async def test_job_that_its_user_cancels_counts_as_cancelled(observe):
    async def endless(_):
        await gated("work")

    host = await observe()
    job = await host.runtime.submit(script(endless), ACTOR)
    await eventually(lambda: calls["work"])
    await job.cancel()
    await eventually(lambda: host.runs)
    assert host.errors == (["CancelledError"],) * 3


async def test_attempt_that_times_out_counts_as_failed(observe):
    async def endless(_):
        await gated("work")

    host = await observe()
    await reach(await host.runtime.submit(script(endless), ACTOR, attempt_timeout_s=0.1), "failed")
    await eventually(lambda: host.runs)
    assert host.errors == (["TimeoutError"], ["TimeoutError"], ["CancelledError"])


# -- deadlines


@pytest.mark.parametrize(
    ("waiting", "timeout_s"), [(for_child, None), (for_child_in_time, 3_600), (for_child_and_time, 3_600)]
)
async def test_parent_is_due_only_at_a_deadline_that_it_has_set(host, waiting, timeout_s):
    job = await host.submit(script(waiting), ACTOR)
    status = await reach(job, "waiting")
    deadline = timeout_s and status.waiting_for[0].since + timedelta(seconds=timeout_s)
    stored = await internals_of(host).records().get(job._record_key)
    assert status.due == status.waiting_for[0].deadline == deadline
    assert summary_of(stored).due == (deadline and deadline.isoformat(timespec="milliseconds"))
