"""Which handlers a framework's block covers, such as OpenAI's ``trace``, and whose spans a trace gets."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.differential.location.frameworks import FRAMEWORKS, build
from tests.twins.records import MemoryRecordStore, RecordData

agents = pytest.importorskip("agents")

WORKER = AgentId("worker", "default")


class Exports(agents.TracingProcessor):
    """Collects the names of the custom spans, by the name of their trace."""

    def __init__(self):
        self.spans = {}
        self._names = {}

    def on_trace_start(self, trace):
        self._names[trace.trace_id] = trace.name

    def on_span_end(self, span):
        if span.span_data.type == "custom":
            self.spans.setdefault(self._names[span.trace_id], []).append(span.span_data.name)

    def ignore(self, *_):
        pass

    on_trace_end = on_span_start = shutdown = force_flush = ignore


@pytest.fixture
def exported(monkeypatch):
    provider = agents.tracing.provider.DefaultTraceProvider()  # which has no exporter
    provider.set_disabled(disabled=False)
    provider.register_processor(exports := Exports())
    monkeypatch.setattr(agents.tracing.setup, "GLOBAL_TRACE_PROVIDER", provider)
    monkeypatch.setattr(agents, "set_tracing_disabled", lambda disabled: None)  # ``build`` calls it
    return exports.spans


async def leave_span(name):
    """Join the current trace or begin one, as a run does."""
    with agents.tracing.TraceCtxManager("own", None, None, None, None, disabled=False), agents.custom_span(name):
        return "done"


class Worker(RoutedAgent):
    def __init__(self, work):
        super().__init__("Works")
        self._work = work

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        return await self._work(message)


async def start(cluster, work=leave_span, factory=Worker):
    runtime = await cluster.host(state=MemoryRecordStore(RecordData()))
    await Worker.register(runtime, "worker", lambda: factory(work))
    return runtime


async def look_up() -> str:
    """Look something up."""
    return "found"


def run_that_awaits(function, **config):
    async def tool() -> str:
        """Do something."""
        return await function()

    agent, _ = build("openai_agents", tool, "Done")
    return agents.Runner.run(agent, "Go", run_config=agents.RunConfig(**config))


async def test_disabled_trace_around_the_start_covers_jobs_and_remote_calls(wired, exported):
    other = await wired.host()
    with agents.trace("worker", disabled=True):
        runtime = await start(wired)
    await other.wait_for_agents("worker", 1)
    await (await runtime.submit("job", WORKER)).result()
    await other.send_message("remote call", WORKER)
    assert exported == {}


async def test_run_without_tracing_that_starts_the_runtime_leaves_later_jobs_traced(wired, exported):
    runtimes = []

    async def start_runtime():
        runtimes.append(await start(wired))
        return "started"

    await run_that_awaits(start_runtime, tracing_disabled=True)
    await (await runtimes[0].submit("job", WORKER)).result()
    assert exported == {"own": ["job"]}


@pytest.mark.parametrize(("is_disabled", "expected"), [(True, {}), (False, {"own": ["call"]})])
async def test_local_callee_of_a_run_has_its_own_trace_unless_the_run_has_none(wired, exported, is_disabled, expected):
    runtime = await start(wired)
    await run_that_awaits(lambda: runtime.send_message("call", WORKER), tracing_disabled=is_disabled)
    assert exported == expected


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_trace_covers_a_local_agent_after_a_finished_run(wired, exported, framework):
    runtime = await start(wired)
    await build(framework, look_up, "Done")[1]()
    with agents.trace("ann"):
        await runtime.send_message("call", WORKER)
    assert exported == {"ann": ["call"]}


async def test_trace_of_the_user_who_has_started_the_runtime_gets_no_span_of_another(wired, exported):
    other = await wired.host()
    with agents.trace("ann"):
        runtime = await start(wired)
        await runtime.send_message("Ann's call", WORKER)
    await other.wait_for_agents("worker", 1)
    await (await runtime.submit("Bob's job", WORKER)).result()
    await other.send_message("Bob's remote call", WORKER)
    await runtime.send_message("Bob's call", WORKER)
    assert exported == {"ann": ["Ann's call"], "own": ["Bob's job", "Bob's remote call", "Bob's call"]}


async def test_trace_of_the_user_who_has_created_a_shared_agent_gets_no_span_of_its_task(wired, exported):
    names, tasks = asyncio.Queue(), []

    async def serve():
        return await leave_span(await names.get())

    def factory(work):
        tasks.append(asyncio.create_task(serve()))
        return Worker(work)

    runtime = await start(wired, factory=factory)
    with agents.trace("ann"):
        await runtime.send_message("Ann's call", WORKER)
    names.put_nowait("Bob's item")
    await tasks[0]
    assert exported == {"ann": ["Ann's call"], "own": ["Bob's item"]}


async def test_concurrent_users_of_one_agent_each_get_their_own_spans(wired, exported):
    async def slowly(name):
        await asyncio.sleep(0.1)
        return await leave_span(name)

    async def request(user):
        with agents.trace(user, disabled=user == "cy"):
            await runtime.send_message(user, WORKER)

    runtime = await start(wired, slowly)
    await asyncio.gather(*map(request, ["ann", "cy", "bob"]))
    assert exported == {"ann": ["ann"], "bob": ["bob"]}


async def test_capture_run_messages_sees_a_local_agents_run_unless_a_run_calls_that_agent(wired):
    pydantic_ai = pytest.importorskip("pydantic_ai")

    async def consult(_):
        return (await build("pydantic_ai", look_up, "private")[1]()).output

    async def delegate() -> str:
        """Have an agent work."""
        await runtime.send_message("Go", WORKER)
        return "done"

    runtime = await start(wired, consult)
    with pydantic_ai.capture_run_messages() as of_caller:
        await build("pydantic_ai", delegate, "public")[1]()
    with pydantic_ai.capture_run_messages() as of_callee:  # after a finished run
        await delegate()
    assert (of_caller[-1].text, of_callee[-1].text) == ("public", "private")
