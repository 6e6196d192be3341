"""``BlockingClient`` in threads, forked processes and scripts."""

import asyncio
import json
import signal
import socket
import sys
import threading
from asyncio import to_thread
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from subprocess import PIPE

import pytest
from autogen_core import AgentId, DefaultInterventionHandler, TopicId
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.integration.programs.served import Clerk, Hold
from tests.support.clusters import activated, eventually, instance_of, within
from tests.support.mistakes import BLOCKED_HOST, messages_named
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, calls, paid, script
from zmqagents import BlockingClient, CallTimeoutError, ConfigError, JobCancelledError, JobError, ZmqAgentRuntime, step
from zmqagents.blocking.runtime_thread import READ_AHEAD, RuntimeThread
from zmqagents.conversations.client.conversation import Conversation
from zmqagents.errors import RuntimeNotStartedError

pytestmark = pytest.mark.integration

CLERK = AgentId("clerk", "a")


@pytest.fixture
async def host(cluster, tmp_path):
    return await cluster.host(Clerk, state=f"sqlite:///{tmp_path}/state.db", cancel_grace_s=0, drain_timeout_s=0.1)


@pytest.fixture
def settings(cluster, host):
    return {"cluster": cluster.name, "discovery": "none", "seeds": cluster.endpoints()}


@pytest.fixture
async def connect(settings):
    clients = []

    def create(**more):
        clients.append(BlockingClient(**settings, **more))
        return clients[-1]

    yield create
    for client in clients:
        await to_thread(client.close)


@pytest.fixture
async def python(settings):
    started = []

    async def start(*arguments):
        command = [sys.executable, *arguments, json.dumps({**settings, "instance_id": "web"})]
        started.append(await asyncio.create_subprocess_exec(*command, stdin=PIPE, stderr=PIPE))
        return started[-1]

    yield start
    for process in started:
        if process.returncode is None:
            process.kill()
            await process.communicate()


async def test_only_a_client_that_blocks_its_host_gets_a_warning(connect, caplog):
    client = connect()
    await to_thread(client.call, 1, CLERK)
    assert "BlockingClient" not in caplog.text
    for _ in range(2):
        with pytest.raises(CallTimeoutError):
            client.call(1, CLERK, timeout_s=0.05)
    text = "a BlockingClient blocks the event loop that hosts agent type 'clerk'"
    assert [text in message for message in messages_named(caplog, BLOCKED_HOST)] == [True]


async def test_threads_share_one_member_that_starts_on_first_use(connect, host):
    before = set(threading.enumerate())
    client = connect()
    assert set(threading.enumerate()) <= before
    with ThreadPoolExecutor(16) as pool:
        totals = await to_thread(list, pool.map(lambda n: client.call(n, AgentId("clerk", str(n))), range(100)))
    assert totals == list(range(100))
    assert len(host.peers()) == 1


async def test_errors_reach_the_calling_thread(connect, tmp_path):
    client = connect()
    with pytest.raises(ValueError, match="negative"):
        await to_thread(client.call, -1, CLERK)
    with pytest.raises(ValueError, match="negative"):
        await to_thread(list, client.stream(-1, CLERK))
    with pytest.raises(CallTimeoutError):
        await to_thread(client.call, Hold(str(tmp_path / "held")), CLERK, timeout_s=0.05)
    with pytest.raises(ConfigError, match="unknown setting 'clutser'"):
        connect(clutser="shop")


async def test_stream_yields_parts_and_then_the_response(connect):
    def read(client):
        with client.stream("a b c", CLERK) as parts:
            assert next(iter(parts)) == "a"
            assert list(parts) == ["b", "c"]
        bare = client.stream("d e", CLERK)
        assert list(bare) == ["d", "e"]
        assert bare.answer() == parts.answer() == client.stream("f", CLERK).answer()

    await to_thread(read, connect())


WORDS = [str(number) for number in range(500)]


@pytest.mark.parametrize(
    "read",
    [
        lambda client, text: list(client.stream(text, CLERK)),
        lambda client, text: [part.message for part in client.submit(text, CLERK).parts()],
    ],
    ids=["stream", "job"],
)
async def test_parts_that_have_arrived_share_a_switch_between_threads(connect, monkeypatch, read):
    switches = []
    schedule = RuntimeThread.schedule
    monkeypatch.setattr(RuntimeThread, "schedule", lambda *arguments: switches.append(1) or schedule(*arguments))
    assert await to_thread(read, connect(), " ".join(WORDS)) == WORDS
    assert len(switches) < len(WORDS) / 3


@pytest.mark.parametrize(("must_wait", "ahead"), [(False, READ_AHEAD), (True, 2)])
async def test_idle_reader_collects_few_items_and_fewer_that_had_to_be_awaited(settings, must_wait, ahead):
    produced = []

    async def items():
        for word in WORDS:
            if must_wait:
                await asyncio.sleep(0)
            produced.append(word)
            yield word

    def read():
        with closing(RuntimeThread(ZmqAgentRuntime(**settings))) as thread, closing(thread.iterate(items())) as words:
            assert next(words) == "0"
            for _ in range(50):
                thread.run(lambda: asyncio.sleep(0))
            assert len(produced) == ahead
            assert list(words) == WORDS[1:]

    await to_thread(read)


async def test_slow_reader_of_a_conversation_gets_missed_changes_as_one(connect, monkeypatch):
    stored, reported = [], []

    async def changes(_):
        while True:
            reported.append(len(stored))
            yield

    def read(client):
        with closing(client.conversation("clerk", "a").changes()) as events:
            next(events)
            for change in ("one", "two"):
                client.call(1, CLERK)  # the runtime's thread has had time to read ahead
                stored.append(change)
            next(events)

    monkeypatch.setattr(Conversation, "changes", changes)
    await to_thread(read, connect())
    assert reported == [0, 2]


async def test_closed_client_does_not_yield_the_parts_that_were_read_ahead(settings):
    async def items():
        for word in WORDS:
            yield word

    def read():
        with closing(RuntimeThread(ZmqAgentRuntime(**settings))) as thread:
            words = thread.iterate(items())
            assert next(words) == "0"
        with pytest.raises(RuntimeNotStartedError, match="is closed"):
            next(words)

    await to_thread(read)


async def test_threads_that_share_a_stream_get_each_part_once(connect):
    def read(client):
        with client.stream(" ".join(WORDS), CLERK) as parts, ThreadPoolExecutor(3) as pool:
            return [word for share in pool.map(list, [parts] * 3) for word in share]

    assert sorted(await to_thread(read, connect()), key=int) == WORDS


async def test_answer_discards_the_parts_that_were_read_ahead(connect):
    def read(client):
        with client.stream(" ".join(WORDS), CLERK) as parts:
            assert [(word, "pid" in parts.answer()) for word in parts] == [("0", True)]

    await to_thread(read, connect())


async def test_dropping_the_iterator_stops_the_handler(connect, tmp_path):
    held = tmp_path / "held"
    parts = iter(connect().stream(Hold(str(held)), CLERK))
    assert await to_thread(next, parts) == "holding"
    assert held.exists()
    del parts
    await eventually(lambda: not held.exists())


async def test_job_is_followed_cancelled_and_retried_by_another_client(connect, tmp_path):
    def work():
        with connect() as first:
            assert first.submit(5, CLERK).result() == 5
            assert [part.message for part in first.submit("a b", CLERK).parts(after=1)] == ["b"]
            first.submit(Hold(str(tmp_path / "held")), CLERK, job_id="j")
        job = connect().job(CLERK, "j")
        assert next(job.parts()).message == "holding"
        assert job.status().state == "running"
        assert job.cancel()
        with pytest.raises(JobCancelledError):
            job.result()
        assert not job.resume()
        assert job.retry()

    await to_thread(work)


async def test_reminders_are_set_listed_and_cancelled(connect):
    def work():
        client = connect()
        assert client.remind(CLERK, 5, in_s=3_600, every_s=60, name="hourly") == "hourly"
        client.remind(CLERK, 6, cron="0 2 1 1 *", timezone="Europe/Berlin", name="yearly")
        assert [(one.name, one.every_s) for one in client.reminders(CLERK)] == [("hourly", 60), ("yearly", None)]
        assert [client.cancel_reminder(CLERK, "hourly") for _ in range(2)] == [True, False]
        assert [one.name for one in client.reminders(CLERK)] == ["yearly"]

    await to_thread(work)


async def test_first_use_of_a_client_can_list_subscriptions_or_active_agents(connect, host):
    await host.agent_metadata(CLERK)
    assert await to_thread(connect().active_agents, "clerk") == [CLERK]
    assert await to_thread(connect().subscriptions) == await host.subscriptions() != []


async def test_job_is_resumed_and_cancelled_with_its_children(connect, host):
    async def parent(agent):
        await agent.runtime.submit("never", ACTOR, job_id="child", in_s=3_600)
        raise LookupError(await step("count", paid, "count"))

    def work():
        client = connect()
        job = client.submit(script(parent), ACTOR)
        for _ in range(2):
            with pytest.raises(LookupError, match="count 1"):
                job.result()
            with pytest.raises(JobError, match="no failed step 'count'"):
                job.resume(rerun=["count"])
            assert job.resume()
        job.cancel(children=True)
        assert client.job(ACTOR, "child").status().state == "cancelled"

    calls.clear()
    await Actor.register(host, "actor", Actor)
    await to_thread(work)


@pytest.mark.parametrize(
    "wait",
    [
        lambda client, hold: client.call(hold, CLERK),
        lambda client, hold: list(client.stream(hold, CLERK)),
        lambda client, hold: client.submit(hold, CLERK).result(),
    ],
    ids=["call", "stream", "job"],
)
async def test_close_releases_waiting_threads(connect, host, tmp_path, wait):
    client, held = connect(), tmp_path / "held"
    waiting = asyncio.create_task(to_thread(wait, client, Hold(str(held))))
    await eventually(held.exists)
    await to_thread(client.close)
    with pytest.raises(RuntimeError, match=r"closed|stopped"):
        await within(waiting)
    with pytest.raises(RuntimeError, match="closed"):
        client.call(1, CLERK)
    await eventually(lambda: not host.peers())


async def test_durable_event_waits_for_the_next_host(connect, cluster, host):
    client = connect(state=host.config.state, join_timeout_s=0.1)
    await host.stop()
    await to_thread(client.publish, 5, TopicId("numbers", "a"), durable=True)
    await to_thread(client.close)
    later = await cluster.host(Clerk, state=host.config.state)
    await later.get(CLERK, lazy=False)
    await eventually(lambda: instance_of(later, "clerk/a").total == 5)


async def test_failed_start_is_retried_by_the_next_call(connect):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        client = connect(port=taken.getsockname()[1])
        with pytest.raises(ConfigError, match="port"):
            await to_thread(client.call, 1, CLERK)
    assert await to_thread(client.call, 1, CLERK) == 1


async def test_unreferenced_client_leaves_the_cluster(settings, host):
    assert await to_thread(lambda: list(BlockingClient(**settings).stream("a", CLERK))) == ["a"]
    await eventually(lambda: not host.peers())
    await eventually(lambda: "zmqagents-client" not in {thread.name for thread in threading.enumerate()})


async def test_call_continues_the_trace_of_its_thread(connect):
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with provider.get_tracer("web").start_as_current_span("request") as request:
        await to_thread(connect(tracer_provider=provider).call, 1, CLERK)
        assert [span.parent.span_id for span in exporter.get_finished_spans()] == [request.context.span_id]


async def test_hook_that_uses_its_own_client_gets_an_error_instead_of_a_deadlock(connect):
    class Replace(DefaultInterventionHandler):
        async def on_send(self, message, **_):
            with pytest.raises(RuntimeError, match="its own"):
                client.call(1, CLERK)
            return 7

    client = connect(intervention_handlers=[Replace()], intervene_incoming=False)
    assert await to_thread(client.call, 1, CLERK) == 7


@pytest.mark.slow
async def test_forked_processes_connect_separately_and_deliver_their_events_at_exit(python, host):
    script = await python("-Wignore::DeprecationWarning", "-m", "tests.integration.programs.blocking_script")
    _, log = await within(script.communicate())
    assert (script.returncode, b"Traceback" in log) == (0, False), log.decode()
    assert instance_of(host, "clerk/calls").total == 6
    clerk = await activated(host, "clerk/events")
    await eventually(lambda: clerk.total == 1_200)


INTERRUPTED = """
import json, sys
from autogen_core import AgentId
from tests.integration.programs.served import Hold
from zmqagents import BlockingClient
client, clerk = BlockingClient(**json.loads(sys.argv[2])), AgentId("clerk", "a")
try:
    client.call(Hold(sys.argv[1]), clerk)
except KeyboardInterrupt:
    input()
    sys.exit(client.call(42, clerk))
"""


async def test_ctrl_c_cancels_the_call_and_leaves_the_client_usable(python, tmp_path):
    held = tmp_path / "held"
    script = await python("-c", INTERRUPTED, str(held))
    await eventually(held.exists)
    script.send_signal(signal.SIGINT)
    await eventually(lambda: not held.exists())
    await within(script.communicate(b"\n"))
    assert script.returncode == 42
