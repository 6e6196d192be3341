"""ZmqAgents.Hosting: services, settings, logs, health, spans and the host's life cycle."""

import asyncio
import logging
import signal

import pytest
from autogen_core import AgentId, TopicId
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.dotnet.programs import MARKS
from tests.support.agents import Echo, agent
from tests.support.clusters import eventually, new_name, within
from tests.support.messages import Number, Text
from zmqagents.errors import RemoteCallError

pytestmark = MARKS

MISTAKES = {
    "scoped": "ConfigException: Takes`1 needs Db, which is scoped.",
    "scoped inside": "ConfigException: Takes`1 needs Repository, which needs Db, which is scoped.",
    "missing": "ConfigException: Takes`1 needs Tool, which is not a registered service",
    "missing in a handler": "ConfigException: Handles`1.On can't handle messages: Tool is not",
    "missing inside": "ConfigException: Handles`1.On needs Mailer, which needs Tool, which is not a registered service",
    "circle": "ConfigException: Handles`1.On needs Circle, which needs Circle, which depends on itself",
    "missing key": "ConfigException: Orders.On needs Db with the key 'archive', which is not a registered service",
    "twice": "InvalidOperationException: the agent type 'a' is registered already",
}
BAD_SETTINGS = [
    ({"Clustre": "a"}, "ZmqAgents:Clustre is not a setting: write one of Cluster, "),
    ({"Port": "http"}, "ZmqAgents:Port"),
    ({"CallTimeout": 30}, "would mean days"),
    ({"Seeds": ["nowhere"]}, "seeds='tcp://nowhere'"),
]


async def reported(service, what, count=1):
    return [report["value"] for report in await service.all_reports(what, count)]


async def test_each_message_has_a_scope_that_ends_before_its_response(cluster, start_service):
    python = await cluster.host()
    await start_service()
    calls = [python.send_message(Text("name"), AgentId("orders", str(n % 3))) for n in range(10)]

    assert len({response.content for response in await within(asyncio.gather(*calls))}) == 10
    assert await within(python.send_message(Text("open"), agent("orders"))) == Text("1")
    assert await within(python.send_message("keyed", agent("orders"))) == "archive"


async def test_mistake_in_services_or_settings_fails_the_start_and_is_named(start_service):
    service = await start_service()

    for mistake, text in MISTAKES.items():
        assert (await service.ask("start", mistake=mistake, settings={"Cluster": new_name()})).startswith(text)
    for settings, text in BAD_SETTINGS:
        error = await service.ask("start", settings=settings)
        assert error.startswith("ConfigException")
        assert text in error


async def test_settings_come_from_the_code_and_then_from_the_configuration(start_service):
    service = await start_service()
    name = new_name()
    section = {"InstanceId": "a", "cluster": name, "Listen": ["loopback", "localhost"], "CallTimeout": "00:00:30"}

    used = await service.ask("start", settings=section | {"Seeds": []})
    assert used == ["from-code", name, "loopback,localhost", "00:00:30"]


async def test_host_leaves_the_cluster_if_another_service_fails_to_start(cluster, start_service, caplog):
    caplog.set_level(logging.INFO, "zmqagents")
    service = await start_service()
    await cluster.host()
    settings = {"Cluster": cluster.name, "Seeds": cluster.endpoints()}

    assert await service.ask("start", mistake="other service", settings=settings) == "IOException: the port is taken"
    await eventually(lambda: any("from-code" in line and ") left" in line for line in caplog.messages))


async def test_failed_handler_is_logged_once_with_its_exception(cluster, start_service):
    python = await cluster.host()
    service = await start_service()

    with pytest.raises(RemoteCallError, match="out of tea"):
        await within(python.send_message(Text("fail"), AgentId("orders", "a")))
    await within(python.publish_message(Text("bad news"), TopicId("news", "b")))
    assert await reported(service, "log", 2) == [
        ["Error", "orders/a failed to handle Text", "out of tea"],
        ["Error", "orders/b failed to handle Text", "bad news"],
    ]
    await within(python.publish_message(Number(1), TopicId("news", "b")))
    assert await reported(service, "log") == [
        ["Warning", "orders/b has no [EventMethod] for Number, published to news", None]
    ]


async def test_health_follows_the_start_and_the_peers(cluster, start_service):
    service = await start_service()
    assert await reported(service, "health before") == ["Unhealthy"]
    assert await service.ask("health") == "Degraded"

    python = await cluster.host(seeds=[service.endpoint])
    await within(python.send_message("hello", agent("orders")))
    assert await service.ask("health") == "Healthy"


@pytest.mark.parametrize("settings", [{"traces": True}, {}], ids=["with a listener", "without"])
async def test_trace_leads_through_a_handler(cluster, start_service, settings):
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    python = await cluster.host(Echo, tracer_provider=provider)
    service = await start_service(**settings)

    await within(python.send_message(Text("relay"), agent("orders")))
    spans = {span.name: span for span in exporter.get_finished_spans()}
    first, last = spans["orders/Text"], spans["echo/Text"]
    assert first.context.trace_id == last.context.trace_id
    if settings:
        client, server = await reported(service, "span", 2)
        assert [(span["name"], span["kind"]) for span in (server, client)] == [
            ("orders/Text", "Server"),
            ("echo/Text", "Client"),
        ]
        parents = [server["parent"], client["parent"], f"{last.parent.span_id:016x}"]
        assert parents == [f"{first.context.span_id:016x}", server["id"], client["id"]]
        await within(python.publish_message(Text("bad news"), TopicId("news", "b")))
        [failed] = await reported(service, "span")
        assert (failed["kind"], failed["status"]) == ("Consumer", "Error")


async def test_stop_finishes_services_and_handlers_and_then_disposes_of_agents(cluster, start_service):
    python = await cluster.host()
    service = await start_service()
    await within(python.send_message(Number(0), AgentId("till", "broken")))
    call = asyncio.create_task(python.send_message(Number(500), AgentId("till", "a")))
    await reported(service, "began", 2)

    service.signal(signal.SIGTERM)
    assert await within(call) == Number(500)
    assert await service.exit_code() == 0
    assert await reported(service, "farewell") == ["archive"]
    disposed = sorted(await reported(service, "disposed", 4))
    assert disposed == ["till/a with 0 handlers", "till/broken with 0 handlers", "tool", "tool"]
    assert await reported(service, "log") == [["Error", "till/broken could not be disposed", "the drawer is stuck"]]


async def test_agent_is_disposed_as_soon_as_it_has_moved(cluster, start_service):
    python = await cluster.host()
    old = await start_service()
    assert await within(python.send_message(Number(2), AgentId("counter", "a"))) == Number(2)
    endless = asyncio.create_task(python.send_message(Number(-1), agent("till")))
    await reported(old, "began")
    await start_service()

    old.signal(signal.SIGTERM)
    assert await reported(old, "disposed") == ["counter/a with 2"]
    assert await within(python.send_message(Number(3), AgentId("counter", "a"))) == Number(5)
    assert not endless.done()
    endless.cancel()
    assert await old.exit_code() == 0
