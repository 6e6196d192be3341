"""Every example does what it says, as separate processes of this machine."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from tests.integration.devserver.projects import dev_project
from tests.integration.examples.example_runner import DEADLINE_S, ROOT, Stage
from tests.support.effort import soak
from tests.support.processes import FORKED
from tests.support.sampling import with_kill_points

pytestmark = pytest.mark.integration

EXAMPLES = ROOT / "examples"
GUIDE = (EXAMPLES / "README.md").read_text(encoding="utf-8")
FOLDERS = {path.parent.name for path in EXAMPLES.glob("*/*.py")}
APPS = ["pydantic_ai_app", "langgraph_app", "openai_agents_app"]
ONE_APP = [
    "langgraph_app",
    *soak("pydantic_ai_app"),
    pytest.param("openai_agents_app", marks=pytest.mark.soak),
]
TEAM_OUTPUT = [
    "---------- TextMessage (user) ----------",
    "Write a poem.",
    "---------- ModelClientStreamingChunkEvent (writer) ----------",
    "Roses are red.",
    "---------- ModelClientStreamingChunkEvent (editor) ----------",
    "Not new. Go on.",
    "---------- ModelClientStreamingChunkEvent (writer) ----------",
    "Violets are blue.",
    "---------- ModelClientStreamingChunkEvent (editor) ----------",
    "It will do.",
    "team: 5 messages, ended because: Maximum number of turns 4 reached.",
]


def shown(heading: str) -> set[str]:
    """The output that the guide shows under a heading."""
    section = GUIDE.partition(f"## {heading}\n")[2].partition("\n## ")[0]
    lines = section.partition("```text\n")[2].partition("```")[0].splitlines()
    assert lines, f"the guide shows no output under {heading!r}"
    return set(lines)


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    stage = Stage(tmp_path)
    try:
        yield stage
    finally:
        stage.clear()


def copy_app(app: str, folder: Path) -> None:
    shutil.copytree(EXAMPLES / app, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns(".*", "__pycache__"))


def run_pytest(folder: Path) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment["PYDANTIC_AI_NO_VERSION_CHECK"] = "1"
    unused = ["-p", "no:cacheprovider", "-p", "no:langsmith_plugin", "-p", "no:schemathesis"]
    command = [FORKED, "-m", "pytest", "-q", "-rP", *unused]  # with the logs of tests that pass
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=2 * DEADLINE_S, check=False
    )


@pytest.mark.parametrize("app", APPS)
async def test_copy_of_an_app_pays_only_approved_refunds_under_the_dev_server(app: str, tmp_path: Path) -> None:
    async with dev_project(tmp_path) as project:

        async def take_turn(turn_id, **body):
            (await project.put(f"support/ann/turns/{turn_id}", **body)).raise_for_status()
            return (await project.outcome(f"support/ann/turns/{turn_id}"))["response"]

        copy_app(app, project.folder)
        await project.start()
        for order, approved in [(17, True), (18, False), (19, True)]:
            greeting = await take_turn(f"hello-{order}", text="Hello")
            assert greeting["text"] == "I can refund an order. What is its number?"
            [request] = (await take_turn(f"ask-{order}", text=f"Please refund order {order}"))["requests"]
            assert request["kind"] == "approval"
            response = await take_turn(f"answer-{order}", answers={request["id"]: approved})
            assert re.search(
                f"Order {order} is refunded" if approved else "denied|declined|not approved", response["text"]
            )
        assert await project.printed(r"Paying for order (\d+)", 2) == ["17", "19"]


@pytest.mark.parametrize("app", [*APPS, *soak("research")])  # test_research.py tries some of its crashes
def test_crash_test_of_an_app_passes(app: str, tmp_path: Path) -> None:
    copy_app(app, tmp_path)
    [test] = tmp_path.glob("test_*.py")
    test.write_text(with_kill_points(test.read_text()))
    done = run_pytest(tmp_path)
    sys.stderr.write(done.stdout + done.stderr)
    assert done.returncode == 0
    assert "CrashTestWarning" not in done.stdout
    assert "ReplayWarning" not in done.stdout


@pytest.mark.parametrize("app", ONE_APP)  # test_crash_applications.py misses the key in each framework
def test_crash_test_of_an_app_fails_without_the_idempotency_key(app: str, tmp_path: Path) -> None:
    copy_app(app, tmp_path)
    source = tmp_path / "app.py"
    source.write_text(re.sub(r"pay\(order, idempotency_key=.*", "pay(order)", source.read_text()))
    done = run_pytest(tmp_path)
    [failure] = shown("Host an agent, and crash it")
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert failure in done.stdout


@pytest.mark.soak
async def test_copy_of_the_research_app_mails_its_report_under_the_dev_server(tmp_path: Path) -> None:
    async with dev_project(tmp_path) as project:
        copy_app("research", project.folder)
        await project.start()
        assert "Three pages describe the prices of tea." in await project.reply("research/ann/turns/1", "tea")
        await project.printed(r"Mailing \d+ characters, with the key \w{32}")


@pytest.mark.parametrize("first", ["worker", *soak("coordinator")])
@pytest.mark.real_start
def test_coordinator_gets_its_job_done_whoever_starts_first(stage: Stage, first: str) -> None:
    programs = {}
    for name in sorted(["worker", "coordinator"], key=lambda name: name != first):
        programs[name] = stage.start(f"worker_and_coordinator.{name}")
        programs[name].wait_for(f"{name}: started")

    assert programs["coordinator"].finish() == ["coordinator: started", "coordinator: HELLO FROM ANOTHER PROCESS"]
    assert shown("Call agents in other processes") == set(programs["coordinator"].lines)
    assert sorted(programs["worker"].stop()) == sorted(
        [
            "worker: started",
            "worker: 'hello' from coordinator/default",
            "worker: 'from' from coordinator/default",
            "worker: 'another' from coordinator/default",
            "worker: 'process' from coordinator/default",
            "worker: stopped",
        ]
    )


def test_team_streams_from_other_processes_and_its_watcher_receives_everything(stage: Stage) -> None:
    team, watcher, *hosts = (stage.start(f"agentchat_team.{name}") for name in ("team", "watcher", "writer", "editor"))
    assert [line for line in team.finish() if line] == TEAM_OUTPUT
    watcher.wait_for("watcher: the team has ended")
    assert [line for line in watcher.stop() if line != "watcher: started"] == [
        "watcher: the task is: Write a poem.",
        "watcher: writer says: Roses are red.",
        "watcher: editor says: Not new. Go on.",
        "watcher: writer says: Violets are blue.",
        "watcher: editor says: It will do.",
        "watcher: the team has ended",
    ]
    assert shown("Run an AgentChat team") <= set(watcher.lines)
    for host in hosts:
        host.stop()


def test_team_migrates_to_agent_framework_one_agent_at_a_time(stage: Stage) -> None:
    names = ("agentchat_team.writer", "agentchat_team.watcher", "agent_framework_workflow.editor")
    hosts = [stage.start(name) for name in names]
    old, new = (stage.start(name).finish() for name in ("agentchat_team.team", "agent_framework_workflow.chat"))
    assert [line for line in old if line] == TEAM_OUTPUT
    assert {line for line in new if line} == shown("Move a team to Agent Framework")
    for host in hosts:
        host.stop()


def test_subscriber_receives_each_source_in_order_though_it_starts_last(stage: Stage) -> None:
    publisher = stage.start("publisher_and_subscriber.publisher")
    subscriber = stage.start("publisher_and_subscriber.subscriber")
    subscriber.wait_for("subscriber: started")

    assert publisher.finish() == ["publisher: 5 events handled"]
    lines = subscriber.stop(signal.SIGINT)
    assert shown("Publish events") <= set(lines)
    assert [line for line in lines if "tea" in line] == [
        "subscriber: tea was None, now 250",
        "subscriber: tea was 250, now 240",
        "subscriber: tea was 240, now 260",
    ]
    assert [line for line in lines if "coffee" in line] == [
        "subscriber: coffee was None, now 310",
        "subscriber: coffee was 310, now 330",
    ]


def test_three_workers_share_the_keys_and_each_key_stays_with_one(stage: Stage) -> None:
    names = ["red", "green", "blue"]
    workers = [stage.start("worker_and_coordinator.worker", INSTANCE_ID=name) for name in names]
    for worker in workers:
        worker.wait_for("worker: started")

    first, *homes = stage.start("worker_and_coordinator.placement").finish()

    assert first == "placement: each of 30 keys was answered twice by the same process"
    found = dict(re.findall(r"placement: (\w+) is the home of (\d+) of them", "\n".join(homes)))
    assert sorted(found) == sorted(names)
    assert sum(map(int, found.values())) == 30
    for worker in workers:
        assert worker.stop() == ["worker: started", "worker: stopped"]


def test_remote_handler_is_cancelled_when_its_caller_gives_up(stage: Stage) -> None:
    worker = stage.start("timeout_and_cancellation.worker")
    worker.wait_for("worker: started")

    client = stage.start("timeout_and_cancellation.client")
    assert client.finish() == [
        "client: the note is done",
        "client: timeout_s ended the report",
        "client: call_timeout ended the survey",
        "client: wait_for ended the review",
        "client: the token ended the letter",
    ]
    assert shown("Time out and cancel calls") == set(client.lines)
    worker.wait_for("worker: told to stop letter")
    assert worker.stop() == [
        "worker: started",
        "worker: finished note",
        "worker: told to stop report",
        "worker: told to stop survey",
        "worker: told to stop review",
        "worker: told to stop letter",
    ]


def test_warehouse_reads_orders_of_both_versions_and_protobuf(stage: Stage) -> None:
    warehouse = stage.start("serialization.warehouse")
    warehouse.wait_for("warehouse: started")
    old_shop = stage.start("serialization.old_shop")
    new_shop = stage.start("serialization.new_shop")
    thermometer = stage.start("serialization.thermometer")

    assert old_shop.finish() == ["old shop: 1 x coffee, 310 cents"]
    assert new_shop.finish() == ["new shop: 4 x tea, 1000 cents"]
    assert thermometer.finish() == ["thermometer: roof from -1.5 to 7.25 degrees"]
    assert sorted(warehouse.stop()) == sorted(["warehouse: started", *shown("Serialize messages")])


def test_notebook_continues_in_a_new_process_after_the_old_one_was_killed(stage: Stage) -> None:
    worker = stage.start("persistence.worker")
    assert stage.start("persistence.writer", "buy", "tea").finish() == ["writer: the notebook has ['buy tea']"]
    worker.kill()

    worker = stage.start("persistence.worker")
    worker.wait_for("worker: started")
    writer = stage.start("persistence.writer", "call", "Ann")
    assert shown("Persist agent state") == set(writer.finish())
    assert worker.stop() == ["worker: started"]


def test_expense_is_reviewed_and_paid_once_although_its_worker_was_killed(stage: Stage) -> None:
    worker, employee = stage.start("expense_approval.worker"), stage.start("expense_approval.employee")
    employee.wait_for("employee: waiting for a decision")
    worker.kill()
    assert worker.lines == ["worker: started", "worker: asking the model: Is 42 EUR for a taxi allowed?"]

    worker = stage.start("expense_approval.worker")
    manager = stage.start("expense_approval.manager")
    assert shown("Wait for an approval") == {*manager.finish(), *employee.finish()}
    assert [line.rpartition("/")[0] for line in worker.stop()[1:]] == ["worker: paying 42 EUR for ann"]


def test_table_of_the_guide_lists_each_folder() -> None:
    assert set(re.findall(r"\| \[(\w+)]\(\1/", GUIDE)) == FOLDERS


def test_no_folder_has_the_name_of_a_package() -> None:
    # From examples/, such a folder would merge with a namespace package like langgraph, or pass for a missing one.
    assert FOLDERS & {*packages_distributions(), *sys.stdlib_module_names} == set()


def test_guide_gives_the_command_of_each_program_and_no_other() -> None:
    programs = {
        f"examples.{path.parent.name}.{path.stem}".removesuffix(".__main__")
        for path in EXAMPLES.glob("*/*.py")
        if "__main__" in path.read_text(encoding="utf-8")
    }
    assert set(re.findall(r"python -m (examples\.[\w.]+)", GUIDE)) == programs
