"""What an operator sees of a job with ``recorded`` calls, and how such a job is redone, resumed and checked."""

import asyncio
import json
import os
import re
import subprocess
from collections import Counter
from dataclasses import dataclass

import pytest
from autogen_core.models import SystemMessage
from typer.testing import CliRunner

from tests.integration.conversations.functions.clerks import Clerk, outcome_of, submitted
from tests.integration.conversations.functions.deployed_agents import CHANGES
from tests.integration.runtime.inspection.test_inspection import inspector_of
from tests.support import commands
from tests.support.clusters import within
from tests.support.internals import limit_scheduler
from tests.support.processes import DEADLINE_S, FORKED, ROOT
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import step
from zmqagents.cli.main import app
from zmqagents.conversations import recorded

pytestmark = pytest.mark.integration


@pytest.fixture
async def runtime(cluster, tmp_path, monkeypatch):
    limit_scheduler(monkeypatch, sweep_s=0.05)
    monkeypatch.setenv("ZMQAGENTS_STATE", url := f"sqlite://{tmp_path}/jobs.db?synchronous=normal")
    return await cluster.host(state=url, drain_timeout_s=0.1)


@pytest.fixture
def clerk():
    return Clerk()


async def jobs(command, job, *options):
    done = await asyncio.to_thread(CliRunner().invoke, app, ["jobs", command, str(job.agent), job.id, *options])
    assert done.exit_code == 0, done.output
    return done.output


async def shown(job):
    """The indented events that ``jobs show`` prints, with their statuses."""
    rows = re.findall(r":\d\d    ( *\w.*?)  +[\d.]+ m?s *([a-z]+(?:, released)?|)", await jobs("show", job))
    return [f"{event} ({status})" for event, status in rows]


def research(clerk, prompt=()):
    """A handler that plans, sends two mails side by side, and writes. A deploy may change the list ``prompt``."""
    clerk.delays_s = {"mail a": 0.01, "mail b": 0.01}

    def run(task):
        return clerk.run(task, list(prompt))

    async def handle():
        await recorded("plan", clerk.run, "plan")
        await asyncio.gather(*(recorded("search", clerk.run, f"mail {topic}") for topic in "ab"))
        return await recorded("write", run, "mail report")

    return handle


async def ended(runtime, handle, state="succeeded"):
    await reach(job := await submitted(runtime, handle, attempts=1), state)
    return job


# -- jobs show -------------------------------------------------------------------------------------------------------


async def test_concurrent_calls_are_shown_under_their_recorded_call(runtime, clerk):
    clerk.outages["mail report"] = 1
    assert await shown(await ended(runtime, research(clerk), "failed")) == [
        "recorded plan ()",
        "  step plan: model (done)",
        "recorded search ()",
        "  step search: model (done)",
        "  step search: tool mail (done)",
        "  step search: model #2 (done)",
        "recorded search#2 ()",
        "  step search#2: model (done)",
        "  step search#2: tool mail (done)",
        "  step search#2: model #2 (done)",
        "recorded write (failed, released)",
        "  step write: model (done)",
        "  step write: tool mail (done)",
        "  step write: model #2 (failed, released)",
    ]


async def test_recorded_call_lasts_as_long_as_its_steps_and_the_job_has_their_tokens(runtime, clerk):
    clerk.delays_s["plan"] = 0.02
    job = await ended(runtime, lambda: recorded("plan", clerk.run, "plan"))
    details = json.loads(await jobs("show", job, "--json"))
    call, model = details["timeline"][-2:]
    assert (call["kind"], call["status"], call["payload"]) == ("recorded", "done", None)
    assert call["duration_s"] >= model["duration_s"] > 0
    assert details["usage"] == {"input_tokens": 2, "output_tokens": 1}


async def test_running_step_is_shown_in_its_recorded_call(cluster, runtime, clerk):
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def hold():
        has_begun.set()
        await may_end.wait()

    job = await submitted(runtime, lambda: recorded("send", clerk.run, "mail", before_mail=hold))
    await within(has_begun.wait())
    async with inspector_of(cluster, None) as inspector:
        view = await inspector.view(str(job.agent), job.id)
    may_end.set()
    assert [(row.path, row.status) for row in view.job.timeline if row.path] == [
        (["send"], "running"),
        (["send", "model"], "done"),
        (["send", "tool mail"], "running"),
    ]


async def test_only_recorded_calls_enclose_the_steps_with_their_names(runtime, clerk):
    @dataclass
    class RecordedCall:
        label: str

    async def handle():
        await step("call", lambda: RecordedCall("call"))
        await step("call: model", str)
        await step("a/b", recorded, "c: d", recorded, "e", clerk.run, "plan")

    timeline = json.loads(await jobs("show", await ended(runtime, handle), "--json"))["timeline"]
    assert sorted((row["path"], row["kind"]) for row in timeline if row["path"]) == [
        (["a/b"], "step"),
        (["a/b", "c: d"], "recorded"),
        (["a/b", "c: d", "e"], "recorded"),
        (["a/b", "c: d", "e", "model"], "step"),
        (["call"], "step"),
        (["call: model"], "step"),
    ]


# -- redoing and resuming --------------------------------------------------------------------------------------------

REPORT = {"model mail report": 2, "mail mail report": 1}
SEARCHES = {"model mail a": 2, "mail mail a": 1, "model mail b": 2, "mail mail b": 1}


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        ("plan", {"model plan": 1, **SEARCHES, **REPORT}),
        ("write", REPORT),
        ("write: model", REPORT),
        ("write: tool mail", {"model mail report": 1, "mail mail report": 1}),
        ("write: model #2", {"model mail report": 1}),
        (("search", 2), SEARCHES | REPORT),
        ("search#2: model #2", {"model mail b": 1, **REPORT}),
    ],
)
async def test_redo_repeats_what_has_followed_the_step(runtime, clerk, start, repeated):
    job = await ended(runtime, research(clerk))
    before = Counter(clerk.calls)
    await job.retry(from_step=start, force=True)
    assert (await outcome_of(job))[1] == []
    assert clerk.calls - before == repeated


@pytest.mark.parametrize("start", ["search#2", "write", "write: model"])
async def test_redo_after_a_deploy_with_a_longer_prompt_gives_no_warning(runtime, clerk, start):
    job = await ended(runtime, research(clerk, prompt := []))
    prompt.append(SystemMessage(content="Be brief."))
    await job.retry(from_step=start, force=True)
    assert await outcome_of(job) == ("mail report 4", [])


async def test_command_redoes_from_the_printed_name(runtime, clerk):
    clerk.outages["mail report"] = 1
    job = await ended(runtime, research(clerk), "failed")
    await jobs("retry", job, "--from-step", "search#2: model #2")
    await reach(job, "succeeded")
    assert (clerk.calls["model mail a"], clerk.calls["model mail b"], clerk.calls["mail mail b"]) == (2, 3, 1)


async def test_redo_of_a_step_forgets_the_prompts_of_its_recorded_calls(runtime, clerk):
    tasks, prompt = ["a", "b"], []

    async def search():
        return await asyncio.gather(*(clerk.run(task, list(prompt)) for task in tasks))

    job = await ended(runtime, lambda: step("research", recorded, "search", search))
    tasks[:], prompt[:] = ["c", "d"], [SystemMessage(content="Be brief.")]
    await job.retry(from_step="research", force=True)
    assert await outcome_of(job) == ("['c 1', 'd 1']", [])


async def test_redo_keeps_what_is_known_of_the_calls_beside_it(runtime, clerk):
    clerk.delays_s = {"slow": 0.05}

    async def handle():
        return await asyncio.gather(*(recorded(task, clerk.run, task) for task in ("fast", "slow")))

    job = await ended(runtime, handle)
    for answer in ("fast 2", "fast 3"):
        await job.retry(from_step="fast: model", force=True)
        assert await outcome_of(job) == (str([answer, "slow 1"]), [])
        assert json.loads(await jobs("show", job, "--json"))["usage"]["output_tokens"] == 2


@pytest.mark.parametrize("options", [(), ("--rerun", "write: model #2")])
async def test_resume_continues_at_the_failed_call(runtime, clerk, options):
    clerk.outages["mail report"] = 1
    job = await ended(runtime, research(clerk), "failed")
    await jobs("resume", job, *options)
    assert await outcome_of(job) == ("mail report 2", [])
    assert clerk.calls == {"model plan": 1, **SEARCHES, **REPORT}


async def test_resume_reruns_a_failure_that_the_handler_has_caught_by_the_printed_name(runtime, clerk):
    clerk.outages["b"] = 1

    async def handle():
        searches = (recorded("search", clerk.run, topic) for topic in "ab")
        found = await asyncio.gather(*searches, return_exceptions=True)
        await step("log", str)
        return [str.upper(text) for text in found]

    job = await ended(runtime, handle, "failed")
    assert "--rerun 'search#2: model'" in await jobs("show", job)
    await job.resume(rerun=["search#2: model"])
    assert await outcome_of(job) == ("['A 1', 'B 1']", [])


@pytest.mark.parametrize("action", ["resume", "retry"])
async def test_failed_job_asks_again_for_an_invalid_answer(runtime, clerk, action):
    async def write():
        return {"mail 3": "valid"}[await clerk.run("mail")]

    job = await ended(runtime, lambda: recorded("write", write), "failed")
    await jobs(action, job)
    assert await within(job.result()) == "valid"
    assert clerk.calls == {"model mail": 3, "mail mail": 1}


# -- a deploy: the first jobs of a process, and jobs check -----------------------------------------------------------

APP = "tests.integration.conversations.functions.deployed_agents"


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("core", marks=pytest.mark.slow),
        *(
            pytest.param(name, marks=pytest.mark.soak)
            for name in ("openai_agents", "pydantic_ai", "agentchat", "agent_framework")
        ),
    ],
)
def deployed(request, tmp_path_factory):
    """The environment of an application whose jobs wait, and what its worker has printed."""
    url = f"sqlite://{tmp_path_factory.mktemp('deployed')}/jobs.db"
    environment = {"FRAMEWORKS": request.param, "ZMQAGENTS_STATE": url}
    worker = [FORKED, "-m", APP, url]
    output = subprocess.check_output(worker, cwd=ROOT, env=os.environ | environment, text=True, timeout=DEADLINE_S)
    assert "RAN" in output
    return environment, output


async def findings_of(environment):
    """The finding for each change."""
    done = await commands.run("jobs", "check", f"{APP}:setup", "--json", **environment)
    assert "RAN" not in done.stdout + done.stderr
    assert (done.document["jobs"], done.document["unchecked"]) == (len(CHANGES), 0)
    return {
        found["agent"].partition(".")[0]: (found["level"], found["text"].partition(". ")[0])
        for found in done.document["findings"]
    }


def test_first_jobs_import_nothing_of_ours_in_the_event_loop(deployed):
    assert deployed[1].splitlines()[-1] == "imported:"


async def test_check_passes_unchanged_code(deployed):
    assert await findings_of(deployed[0]) == {}


async def test_check_finds_a_removed_or_renamed_call(deployed):
    assert await findings_of(deployed[0] | {"DEPLOYED": "1"}) == {
        "removed": ("error", "the job would wait for 'approval', but the replay has not reached step 'plan'"),
        "removed_last": ("error", "the job would wait for 'approval', but the replay has not reached step 'write'"),
        "renamed": ("error", "step 'outline' would run, but the replay has not reached step 'plan'"),
        "renamed_last": ("error", "step 'draft' would run, but the replay has not reached step 'write'"),
        "added": ("error", "step 'guard' would run, but the replay has not reached step 'plan'"),
    }
