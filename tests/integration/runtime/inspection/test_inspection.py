"""``zmqagents inspect``, and the views that it shares with the dashboard."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from typer.testing import CliRunner

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.support.analysts import Analyst, Ask
from tests.support.clusters import endpoint_of, within
from tests.support.commands import run
from tests.support.internals import limit_scheduler
from tests.support.timeouts import NEVER_S
from zmqagents import Retry, conversations, current_user, step, wait_for_signal
from zmqagents.admin.inspection import ClusterInspector, InspectingRuntime
from zmqagents.cli.main import app
from zmqagents.cli.store import StoreTarget
from zmqagents.runtime.inspection import stored
from zmqagents.runtime.inspection.reports import ListRequest

pytestmark = pytest.mark.integration

ANN = AgentId("analyst", "ann")


@pytest.fixture
def url(tmp_path):
    return f"sqlite://{tmp_path}/shop.db"


@pytest.fixture
async def host(cluster, url, monkeypatch):
    limit_scheduler(monkeypatch, sweep_s=0.1, leader_grace_ms=NEVER_S * 1_000)
    Analyst.gate = asyncio.Event()
    yield await cluster.host(Analyst, state=url, instance_id="worker-1")
    Analyst.gate.set()


@asynccontextmanager
async def inspector_of(cluster, url, payload_chars=0):
    async with InspectingRuntime(
        cluster=cluster.name, discovery="none", seeds=cluster.endpoints(), guest=True
    ) as guest:
        yield ClusterInspector(guest, StoreTarget(url, None).opened, payload_chars=payload_chars)


async def view_when(inspector, condition, *arguments):
    async def poll():
        while not condition(view := await inspector.view(*arguments)):  # noqa: ASYNC110 - another runtime
            await asyncio.sleep(0.02)
        return view

    return await within(poll())


def awaited_lines(view):
    return [
        frame.code for host in view.hosts for one in host.live.handlers for frame in one.stack if not frame.is_library
    ]


async def test_command_shows_the_awaiting_line_the_queue_jobs_reminders_and_state(cluster, host, url):
    await within(host.send_message(Ask("secret"), ANN))
    await host.remind(ANN, Ask("later"), name="follow-up", in_s=3_600)
    await host.submit(Ask("secret", via="wait_for"), ANN, job_id="r-17")
    async with inspector_of(cluster, url) as inspector:
        await view_when(inspector, awaited_lines, str(ANN))
    queued = asyncio.create_task(host.send_message(Ask("next"), ANN))
    done = await run("inspect", str(ANN), "--cluster", cluster.name, "--discovery", "none", "--seed", endpoint_of(host))
    assert done.status == 0, done.stderr
    for text in (
        "analyst/ann is active on worker-1",
        "Running: 1 handler\n  Ask r-17, for ",
        "ask_model\n      await self.gate.wait()",
        "Queued: 1 message\n  Ask, for ",
        f"State: 20 bytes in {url}",
        "Jobs: 1 running",
        "Reminders: 1 queued",
        "follow-up",
    ):
        assert text in done.stdout
    assert "secret" not in done.stdout
    Analyst.gate.set()
    assert await within(queued) == "NEXT"


async def test_command_does_not_deny_the_jobs_that_are_queued(cluster, host, url):
    for number in range(3):
        await host.submit(Ask("a", via="wait_for"), ANN, job_id=f"r-{number}")
    async with inspector_of(cluster, url) as inspector:
        await view_when(inspector, awaited_lines, str(ANN))
    done = await run("inspect", str(ANN), "--cluster", cluster.name, "--discovery", "none", "--seed", endpoint_of(host))
    assert "2 queued" in done.stdout
    assert "Queued: nothing" not in done.stdout


@pytest.mark.parametrize("via", ["gather", "stream"])
async def test_stack_follows_tasks_and_generators(cluster, host, url, via):
    await host.submit(Ask("a", via=via), ANN)
    async with inspector_of(cluster, url) as inspector:
        view = await view_when(inspector, lambda view: "await self.gate.wait()" in awaited_lines(view), str(ANN))
    assert view.hosts[0].live.handlers[0].stack[0].function.endswith("on_ask")


@pytest.mark.slow
@pytest.mark.parametrize("build", [*shops.FRAMEWORKS, shops.openai_agents])
async def test_stack_shows_the_line_of_a_hosted_agents_tool(cluster, host, url, monkeypatch, tmp_path, build):
    async def refund() -> str:
        """Refund the order."""
        has_begun.set()
        await Analyst.gate.wait()
        return "paid"

    has_begun = asyncio.Event()
    monkeypatch.setattr(Log, "folder", tmp_path)
    await conversations.host(host, lambda: build([refund]), name="shop")
    chat = conversations.Conversation(host, "shop", "ann")
    turn = await chat.submit(plan("a", [call("refund")]))
    await within(has_begun.wait())
    async with inspector_of(cluster, url) as inspector:
        view = await view_when(inspector, lambda view: view.hosts, str(await chat.agent_id()))
    Analyst.gate.set()
    await within(turn.result())
    assert [frame.code for frame in view.hosts[0].live.handlers[0].stack] == ["await Analyst.gate.wait()"]


async def test_factory_that_hangs_is_named(cluster, host, url):
    async def factory():
        await Analyst.gate.wait()
        return Analyst()

    await Analyst.register(host, "slow", factory)
    job = await host.submit(Ask("a"), AgentId("slow", "1"))
    async with inspector_of(cluster, url) as inspector:
        view = await view_when(inspector, awaited_lines, "slow/1")
    assert view.location.startswith("slow/1 is being activated on worker-1")
    assert awaited_lines(view) == ["await Analyst.gate.wait()"]
    Analyst.gate.set()
    assert await within(job.result()) == "A"


async def test_payloads_are_sent_only_on_request_and_shortened(cluster, host, url):
    await within((await host.submit(Ask("word " * 100), ANN, job_id="r-1")).result())
    async with inspector_of(cluster, url) as hiding, inspector_of(cluster, url, 60) as showing:
        assert "word" not in repr([await hiding.view(str(ANN)), await hiding.view(str(ANN), "r-1")]).lower()
        job, state = (await showing.view(str(ANN), "r-1")).job, (await showing.view(str(ANN))).stored.state
        assert (await showing.view(str(ANN), "unknown")).job is None
    assert [("word" in text.lower(), len(text) <= 60) for text in (job.message, job.result, state)] == [
        (True, True)
    ] * 3


async def test_inspecting_activates_no_agent_and_reads_a_bounded_part_of_a_backlog(cluster, host, url, monkeypatch):
    monkeypatch.setattr(stored, "MAX_SCANNED", 1)
    await asyncio.gather(*(host.submit(Ask("a"), ANN, in_s=3_600) for _ in range(300)))
    async with inspector_of(cluster, url) as inspector:
        view = await inspector.view(str(ANN))
    assert view.location == "analyst/ann is not active: its next message activates it"
    assert (len(view.stored.messages), view.stored.is_complete) == (stored.MAX_LISTED, False)
    assert not (await host.stats(agent=str(ANN))).has_agent


async def test_store_is_read_directly_if_no_host_runs(cluster, host, url):
    await host.submit(Ask("a"), ANN, job_id="r-1", in_s=3_600)
    await host.stop()
    other = await cluster.host()
    for name in ("billing", "analysis", "zoo"):
        await Analyst.register(other, name, Analyst)
    async with inspector_of(cluster, url) as inspector:
        view = await view_when(inspector, lambda view: "zoo" in view.location, str(ANN))
    assert view.location == "no process hosts agents of type analyst; the cluster hosts analysis, billing, zoo"
    assert view.stored.counts == {"job": {"queued": 1}}
    async with inspector_of(cluster, f"{url}.missing") as inspector:
        assert "does not exist" in (await inspector.view(str(ANN))).store_error


class Expenses(RoutedAgent):
    failures = 1

    @rpc
    async def on_ask(self, message: Ask, ctx: MessageContext) -> str:
        await step("quote", str.upper, message.text)
        if self.failures:
            self.failures -= 1
            raise ConnectionError("503")
        await (await self.runtime.submit(Ask("vendor"), ANN, job_id="child")).result()
        return repr(await wait_for_signal("approval", timeout_s=3_600))


async def test_waiting_job_has_a_timeline_and_is_woken_by_the_signal_command(cluster, host, url):
    async def jobs(*arguments, status=0):
        done = await asyncio.to_thread(CliRunner().invoke, app, ["jobs", *arguments, "--state", url])
        assert done.exit_code == status, done.output
        return done.output

    await Expenses.register(host, "expenses", lambda: Expenses("asks for approval"))
    job = await host.submit(Ask("tea"), AgentId("expenses", "ann"), job_id="e-1", retry=Retry(2, backoff_s=0.01))
    async with inspector_of(cluster, url) as inspector:
        view = await view_when(inspector, lambda view: view.job.state == "waiting", "expenses/ann", "e-1")
    assert view.job.waits_for == "signal 'approval'"
    assert "TEA" not in repr(view)
    assert "e-1" in await jobs("list", "--status", "waiting")
    assert "e-1" not in await jobs("list", "--status", "queued")

    await jobs("signal", "expenses/ann", "e-1", "approval", "yes", status=2)
    await jobs("signal", "expenses/ann", "e-1", "", status=2)
    assert "has no job 'e-2'" in await jobs("signal", "expenses/ann", "e-2", "approval", status=1)
    assert "still waits for signal 'approval'" in await jobs("signal", "expenses/ann", "e-1", "aproval")
    await jobs("signal", "expenses/ann", "e-1", "approval", '{"ok": true}')
    assert await within(job.result()) == "{'ok': True}"
    assert "has finished" in await jobs("signal", "expenses/ann", "e-1", "approval", status=1)

    timeline = json.loads(await jobs("show", "expenses/ann", "e-1", "--json"))["timeline"]
    assert [(one["kind"], one["name"], one["status"], one["payload"] or one["detail"]) for one in timeline] == [
        ("submitted", "Ask", "", ""),
        ("attempt", "on worker-1", "failed", "ConnectionError: 503"),
        ("step", "quote", "done", "TEA"),
        ("attempt", "on worker-1", "suspended", ""),
        ("child", "analyst/ann child", "finished", "VENDOR"),
        ("wait", "approval", "done", ""),
        ("signal", "aproval", "unread", ""),
        ("signal", "approval", "received", {"ok": True}),
        ("attempt", "on worker-1", "succeeded", ""),
    ]
    assert "  step quote" in await jobs("show", "expenses/ann", "e-1")


async def test_stack_leads_into_a_conversations_turn(cluster, host, url):
    async def respond(turn):
        await turn.step("model", Analyst().ask_model)
        return "done"

    await conversations.host(host, PlainAgent(respond), name="support", adapter=PlainAdapter)
    chat = conversations.Conversation(host, "support", "ann")
    turn = await chat.submit("Hello")
    async with inspector_of(cluster, url) as inspector:
        await view_when(
            inspector, lambda view: "await self.gate.wait()" in awaited_lines(view), str(await chat.agent_id())
        )
    Analyst.gate.set()
    assert (await within(turn.result())).text == "done"


async def test_open_requests_are_listed_whoever_answers_them(cluster, host, url):
    async def respond(turn):
        is_guarded = current_user() is not None
        return str(await conversations.ask("Pay?", kind="approval", approvers="managers" if is_guarded else None))

    await conversations.host(host, PlainAgent(respond), name="support", adapter=PlainAdapter)
    chats = {name: conversations.Conversation(host, "support", name) for name in ("ann", "bob", "eve")}
    await within(chats["ann"].send("Hello", user="ann"))
    await within(chats["bob"].send("Hello"))
    [request] = (await within(chats["eve"].send("Hello"))).requests
    await within(chats["eve"].answer({request.id: True}))
    async with inspector_of(cluster, url) as inspector:
        first = (await inspector.list_page(ListRequest("approvals", limit=1))).listing
        second = (await inspector.list_page(ListRequest("approvals", limit=1, after=first.next))).listing
        summary = (await inspector.summary()).summary
    listed = [(one.agent, one.approvers, one.text) for one in first.requests + second.requests]
    assert listed == [("support/ann", "managers", "Pay?"), ("support/bob", None, "Pay?")]
    assert (second.next, summary.approvals.count) == (None, 2)


async def test_store_that_does_not_exist_yet_has_no_listing(cluster, url):
    await cluster.host(Analyst)
    async with inspector_of(cluster, url) as inspector:
        assert (await inspector.summary()).summary is None
