"""The recipes and warnings of the guides to durable work hold as printed."""

import asyncio
import os
import re
import subprocess
import textwrap
import threading
from dataclasses import fields
from pathlib import Path

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.runtime.telemetry.test_statistics import read
from tests.support.clusters import within
from tests.support.processes import FORKED
from tests.support.sampling import kill_points
from tests.support.timeouts import DEADLINE_S
from zmqagents import JobBlockedError, Retry, concurrency, durable_sleep, patched, step, wait_for_signal
from zmqagents.conversations import Conversation, host
from zmqagents.testing import crash_test, effect

pytestmark = [pytest.mark.integration, pytest.mark.slow]
pytest_plugins = ["zmqagents.testing"]

ROOT = Path(__file__).parents[3]
APP = AgentId("app", "ann")
SCHEDULED_AGENT = ROOT / "examples/recipes/scheduled-agent.md"


def block(page, language, containing):
    blocks = re.findall(rf"```{language}\n(.*?)```", (ROOT / "docs" / page).read_text(), re.DOTALL)
    [found] = [one for one in blocks if containing in one]
    return found


def test_defaults_of_retry_are_those_of_its_table():
    section = (ROOT / "docs/jobs.md").read_text().partition("\n## Retries\n")[2].partition("\n## ")[0]
    listed = dict(re.findall(r"^\| `(\w+)` \| `(.*?)`", section, re.MULTILINE))
    assert listed == {one.name: getattr(one.default, "__name__", str(one.default)) for one in fields(Retry)}


def test_order_is_charged_once_despite_its_crash(tmp_path):
    (tmp_path / "order.py").write_text(block("steps.md", "python", "--crash"))
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "ZMQAGENTS_DISCOVERY": "none"}
    runs = re.findall(r"\$ python (.*)\n([^$]*)", block("steps.md", "console", "--crash"))
    for (arguments, printed), status in zip(runs, (1, 0), strict=True):
        command = [FORKED, *arguments.split()]
        run = subprocess.run(
            command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True, timeout=DEADLINE_S, check=False
        )
        assert (run.stdout, run.returncode) == (printed, status)


def test_program_for_a_broker_remembers_its_last_run(tmp_path):
    (tmp_path / "count.py").write_text(block("migrating-from-autogen.md", "python", "create_distributed_runtime"))
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "ZMQAGENTS_DISCOVERY": "none", "ZMQAGENTS_STATE": ""}
    environment["XDG_STATE_HOME"] = str(tmp_path)
    printed = [
        subprocess.check_output([FORKED, "count.py"], cwd=tmp_path, env=environment, text=True, timeout=DEADLINE_S)
        for _ in range(2)
    ]
    assert printed == ["total: 5\n", "total: 10\n"]


@pytest.mark.filterwarnings("error::zmqagents.testing.ReplayWarning")
async def test_saga_passes_the_test_that_forces_replays(agent_cluster):
    names = {"__name__": __name__, "pytest": pytest}
    exec(block("steps.md", "python", "class Shop").replace("asyncio.run(main())", ""), names)
    exec(block("testing.md", "py", "always_replay"), names)
    await within(names["test_order_survives_replays"](agent_cluster))


@pytest.mark.filterwarnings("ignore::zmqagents.testing.CrashTestWarning")
async def test_scheduled_agent_mails_one_digest_a_day():
    def sales() -> int:
        return 7

    def send_mail(text, idempotency_key):
        effect("mail", text, key=idempotency_key)

    agent = pytest.importorskip("pydantic_ai").Agent("test", tools=[sales])
    names = {"__name__": __name__, "agent": agent, "send_mail": send_mail}
    exec(block(SCHEDULED_AGENT, "py", "class Digest"), names)

    async def scenario(runtime, cluster):
        [daily] = await runtime.reminders(AgentId("digest", "ann"))
        await cluster.advance((daily.due - cluster.now()).total_seconds() + 1.5 * 86_400)

    def check(outcome):
        assert outcome.effects["mail"] == [('{"sales":7}',)] * 2
        assert not outcome.failures

    await crash_test(names["setup"], scenario, check=check, max_runs=kill_points(5))


async def test_turn_in_a_step_replays_its_requests(agent_cluster):
    pydantic_ai = pytest.importorskip("pydantic_ai")
    [call] = re.findall(r"`(chat\.submit\(.*?)`", SCHEDULED_AGENT.read_text())

    async def take_turn(chat, message):
        turn = await eval(call, {"chat": chat, "message": message, "key": "ann-daily@1"})
        return await turn.result()

    class Asker(RoutedAgent):
        @rpc
        async def on_prompt(self, message: str, ctx: MessageContext) -> int:
            chat = Conversation(self.runtime, "analyst", "ann")
            response = await step("ask", take_turn, chat, message)
            return len(response.requests)

    runtime = agent_cluster.runtime(state=agent_cluster.store, always_replay=True)
    pay = pydantic_ai.Tool(lambda: "paid", name="pay", requires_approval=True)
    await host(runtime, pydantic_ai.Agent("test", tools=[pay]), name="analyst")
    await Asker.register(runtime, "asker", lambda: Asker("Asks"))
    await runtime.start()
    assert await (await runtime.submit("Pay.", AgentId("asker", "ann"))).result() == 1


@concurrency(per_process=1)
class Support(RoutedAgent):
    @rpc
    async def on_work(self, message: str, ctx: MessageContext) -> None:
        if message == "sleep":
            await durable_sleep("pause", 3_600)
        elif message == "signal":
            await wait_for_signal("go")
        await asyncio.Event().wait()


async def test_each_host_and_nobody_else_reports_the_depth_that_the_autoscaler_queries(agent_cluster):
    [series] = re.findall(r"query: max\((.*)\)", block(ROOT / "examples/deploy/README.md", "yaml", "ScaledObject"))
    settings = {"state": agent_cluster.store, "metrics": "127.0.0.1:0", "drain_timeout_s": 0.1}
    client, *workers = [agent_cluster.runtime(**settings) for _ in range(3)]
    await client.start()
    for worker in workers:
        await Support.register(worker, "support", lambda: Support("Works"))
        await worker.start()
    for wait in ("sleep", "signal"):
        await client.submit(wait, AgentId("support", wait))
    await agent_cluster.advance(0)
    for number in range(5):
        await client.submit("work", AgentId("support", str(number)))

    async def reported(worker):
        while f"{series} 5.0" not in await read(worker):  # noqa: ASYNC110 - a scraper has to poll
            await asyncio.sleep(0.2)

    await within(asyncio.gather(*map(reported, workers)))
    await asyncio.gather(*(worker.stop() for worker in workers))
    assert series not in await read(client)


async def deploy(agent_cluster, body, **names):
    """Start a worker whose agent type "app" has a fragment as the body of its handler."""
    names |= {one.__name__: one for one in (durable_sleep, patched, step, wait_for_signal)}
    exec(f"async def run():\n{textwrap.indent(body, '    ')}", names)

    class App(RoutedAgent):
        @rpc
        async def on_order(self, message: str, ctx: MessageContext) -> str | None:
            return await names["run"]()

    runtime = agent_cluster.runtime(state=agent_cluster.store)
    await App.register(runtime, "app", lambda: App("Runs a fragment"))
    await runtime.start()
    return runtime


@pytest.mark.parametrize(("patch_name", "first_with_vat"), [('f"vat-{n}"', 2), ('"vat"', 12)])
async def test_running_loop_takes_new_code_only_with_a_patch_per_iteration(agent_cluster, patch_name, first_with_vat):
    def bill(n, vat=False):
        bills.append((n, vat))

    bills = []
    new = block("deploying.md", "py", "vat-").replace('patched(f"vat-{n}"', f"patched({patch_name}")
    first = await deploy(agent_cluster, re.sub(r"await patched\(.*\)", "False", new), bill=bill)
    await first.submit("monthly", APP)
    await agent_cluster.advance(45 * 86_400)
    await first.stop()
    await deploy(agent_cluster, new, bill=bill)
    await agent_cluster.advance(365 * 86_400)
    assert bills == [(n, n >= first_with_vat) for n in range(12)]


@pytest.mark.filterwarnings("ignore::zmqagents.testing.ReplayWarning")
async def test_job_that_a_deploy_has_blocked_continues_with_the_two_options(agent_cluster):
    checked = []
    names = {"write": str.upper, "check_fraud": checked.append, "order": 7}
    ending = 'await step("send", str, draft)\nawait wait_for_signal("go")\nreturn draft'
    new = block("deploying.md", "py", "added=True") + ending
    first = await deploy(agent_cluster, f'draft = await step("draft", write, "old")\n{ending}', **names)
    await first.submit("a teapot", APP, job_id="1")
    await agent_cluster.advance(1)
    await first.stop()

    careless = await deploy(agent_cluster, re.sub(r"\.options\(.*?\)", "", new), PROMPT="new", **names)
    await careless.job(APP, "1").signal("go")
    await agent_cluster.advance(61)
    with pytest.raises(JobBlockedError, match="step 'draft' has other arguments than when it ran"):
        await within(careless.job(APP, "1").result())
    await careless.stop()

    last = await deploy(agent_cluster, new, PROMPT="new", **names)
    await agent_cluster.advance(1)
    assert (await within(last.job(APP, "1").result()), checked) == ("OLD", [7])


async def test_thread_of_a_step_that_timed_out_runs_beside_its_retry():
    lock, may_end = threading.Lock(), threading.Event()

    def work():
        if not lock.acquire(blocking=False):
            return "the first try is still running"
        may_end.wait(DEADLINE_S)
        return lock.release()

    # On a busy machine, later tries may time out too.
    impatiently = step.options(retry=Retry(attempts=100, backoff_s=0.01), timeout_s=0.1)
    try:
        assert await impatiently("work", asyncio.to_thread, work) == "the first try is still running"
    finally:
        may_end.set()
