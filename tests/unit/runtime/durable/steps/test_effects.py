"""The events, traces and exports of jobs that have steps."""

from __future__ import annotations

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.support.clusters import eventually
from tests.support.internals import limit_scheduler
from tests.twins.records import MemoryRecordStore, RecordData
from tests.unit.runtime.durable.books import BOOK, NOTES, Book, Note
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, Soloist, calls, paid, reach, script
from tests.unit.runtime.durable.workers import started
from zmqagents import step, wait_for_signal
from zmqagents.runtime.administration.backup import export_records, import_records, parse_record
from zmqagents.runtime.administration.messages import forget
from zmqagents.runtime.durable import housekeeping
from zmqagents.runtime.durable.store.storage import MessageStore


def keys(data, prefix):
    return [key for key in data.records if key.startswith(prefix)]


async def test_receipts_of_a_jobs_events_last_until_it_ends(start_host, data, monkeypatch):
    async def announcing(agent):
        await agent.publish_message(Note(1), NOTES)
        await wait_for_signal("go")
        await agent.publish_message(Note(2), NOTES)

    monkeypatch.setattr(housekeeping, "UPKEEP_S", 0.02)
    limit_scheduler(monkeypatch, sweep_s=0.02)
    host = await start_host(Actor, Book, event_retention_s=0.5)
    job = await host.submit(script(announcing), ACTOR, retention_s=0.05)
    await reach(job, "waiting")
    await eventually(lambda: keys(data, "receipt/"))
    [key] = keys(data, "receipt/")
    expiry_ms = data.records[key].due_ms
    await eventually(lambda: data.records[key].due_ms > expiry_ms)
    await job.signal("go")
    await eventually(lambda: 2 in started and not keys(data, ("receipt/", "pin/")))
    assert await host.agent_save_state(BOOK) == {"numbers": [1, 2]}


async def test_equal_events_of_different_steps_both_arrive_after_a_replay(start_host):
    async def ticking(agent):
        await step("first", agent.publish_message, Note(7), NOTES)
        await wait_for_signal("go")
        await step("second", agent.publish_message, Note(7), NOTES)

    job = await (await start_host(Actor, Book)).submit(script(ticking), ACTOR)
    await reach(job, "waiting")
    await job.signal("go")
    await eventually(lambda: started == [7, 7])


async def test_export_of_an_agent_has_its_steps_and_signals(wired, host, data):
    async def approval(_):
        return await step("quote", paid, "quote"), await wait_for_signal("first"), await wait_for_signal("second")

    job = await host.submit(script(approval), ACTOR)
    await job.signal("second", 2)
    await reach(job, "waiting")
    await host.stop()
    source, copy = MemoryRecordStore(data), MemoryRecordStore(RecordData())
    await import_records(copy, [parse_record(one) async for one in export_records(source, "actor/")])
    await forget(source, MessageStore(source), str(ACTOR))
    assert not keys(data, ("journal/", "message/"))
    job = (await wired.host(Actor, state=copy)).job(ACTOR, job.id)
    await job.signal("first", 1)
    assert await job.result() == repr(("quote 1", 1, 2))


def traced():
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return provider, exporter.get_finished_spans


async def test_trace_links_a_submit_with_its_attempts_steps_and_children(start_host):
    async def child(_):
        pass

    async def delegate(agent):
        await (await agent.runtime.submit(script(child), SOLOIST)).result()

    async def parent(agent):
        await step("delegate", delegate, agent)
        await wait_for_signal("go")

    def lineage(span):
        outer = next((one for one in spans() if span.parent and one.context.span_id == span.parent.span_id), None)
        return (*(lineage(outer) if outer else ()), f"{span.kind.name} {span.name}")

    provider, spans = traced()
    job = await (await start_host(Actor, Soloist, tracer_provider=provider)).submit(script(parent), ACTOR)
    await reach(job, "waiting")
    await job.signal("go")
    await job.result()
    deepest = ("PRODUCER actor/str", "SERVER actor/str", "INTERNAL step", "PRODUCER soloist/str", "SERVER soloist/str")
    assert sorted(map(lineage, spans())) == [deepest[:length] for length in (1, 2, 2, 3, 4, 5)]
    assert all(span.status.is_ok for span in spans())


async def test_reminder_continues_the_trace_of_its_origin_or_links_to_it_if_periodic(start_host):
    async def noop(_):
        pass

    provider, spans = traced()
    host = await start_host(Actor, Soloist, tracer_provider=provider)
    with provider.get_tracer("test").start_as_current_span("origin") as origin:
        await host.remind(ACTOR, script(noop), in_s=0)
        await host.remind(SOLOIST, "noop", in_s=0, every_s=60)
    await eventually(lambda: calls["noop"] == 2 and len(spans()) == 3)
    by_name, origin_id = {span.name: span for span in spans()}, origin.get_span_context().span_id
    once, periodic = by_name["actor/str"], by_name["soloist/str"]
    assert (once.parent.span_id, periodic.parent, periodic.links[0].context.span_id) == (origin_id, None, origin_id)
