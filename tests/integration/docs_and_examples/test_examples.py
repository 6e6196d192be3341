"""Every example does what it says, as separate processes of this machine."""

from __future__ import annotations

import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.effort import soak
from tests.integration.docs_and_examples.example_runner import ROOT, Stage

pytestmark = pytest.mark.integration

EXAMPLES = ROOT / "examples"
GUIDE = (EXAMPLES / "README.md").read_text(encoding="utf-8")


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


@pytest.mark.parametrize("first", ["worker", *soak("coordinator")])
def test_coordinator_gets_its_job_done_whoever_starts_first(stage: Stage, first: str) -> None:
    programs = {}
    for name in sorted(["worker", "coordinator"], key=lambda name: name != first):
        programs[name] = stage.start(f"worker_and_coordinator.{name}")
        programs[name].wait_for(f"{name}: started")

    assert programs["coordinator"].finish() == ["coordinator: started", "coordinator: HELLO FROM ANOTHER PROCESS"]
    assert shown("Call an agent in another process") == set(programs["coordinator"].lines)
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


def test_group_chat_shows_what_writer_and_editor_say_in_their_processes(stage: Stage) -> None:
    chat = stage.start("group_chat.chat")
    hosts = [stage.start(f"group_chat.{name}") for name in ("writer", "editor")]
    lines = [line for line in chat.finish() if line]
    assert set(lines) == shown("Run a group chat across processes")
    assert lines[3::2] == ["Roses are red.", "Not new. Go on.", "Violets are blue.", "It will do."]
    for host in hosts:
        host.stop()


@pytest.mark.skipif(sys.version_info < (3, 11), reason="Agent Framework needs Python 3.11")
def test_group_chat_migrates_to_the_other_framework_one_agent_at_a_time(stage: Stage) -> None:
    hosts = [stage.start("group_chat.writer"), stage.start("workflow.editor")]
    old, new = (stage.start(f"{folder}.chat").finish() for folder in ("group_chat", "workflow"))
    assert {line for line in old if line} == shown("Run a group chat across processes")
    assert {line for line in new if line} == shown("Move a team to Agent Framework")
    for host in hosts:
        host.stop()


@pytest.mark.skipif(sys.version_info < (3, 11), reason="OpenAI Agents is installed only from Python 3.11")
def test_poets_of_three_frameworks_respond_in_conversations(stage: Stage) -> None:
    names = ("langgraph", "pydantic_ai", "openai_agents")
    hosts = {name: stage.start(f"other_frameworks.with_{name}") for name in names}
    assert set(stage.start("other_frameworks.reader").finish()) == shown("Host agents of other frameworks")
    for name, host in hosts.items():
        assert host.stop() == [f"{name}: started"]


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
    workers = [stage.start("three_workers.worker", INSTANCE_ID=name) for name in names]
    for name, worker in zip(names, workers, strict=True):
        worker.wait_for(f"{name}: started")

    first, *homes = stage.start("three_workers.client").finish()

    assert {first} == shown("Share agents among processes")
    found = dict(re.findall(r"client: (\w+) is the home of (\d+) of them", "\n".join(homes)))
    assert sorted(found) == sorted(names)
    assert sum(map(int, found.values())) == 30
    for name, worker in zip(names, workers, strict=True):
        assert worker.stop() == [f"{name}: started", f"{name}: stopped"]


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


def test_warehouse_reads_orders_of_the_old_version_and_of_the_new_one(stage: Stage) -> None:
    warehouse = stage.start("versioned_serializer.warehouse")
    warehouse.wait_for("warehouse: started")
    old_shop = stage.start("versioned_serializer.old_shop")
    new_shop = stage.start("versioned_serializer.new_shop")

    assert old_shop.finish() == ["old shop: 1 x coffee, 310 cents"]
    assert new_shop.finish() == ["new shop: 4 x tea, 1000 cents"]
    assert sorted(warehouse.stop()) == [
        "warehouse: Order(item='coffee', cents=310, pieces=1)",
        "warehouse: Order(item='tea', cents=250, pieces=4)",
        "warehouse: started",
    ]
    assert shown("Change a message class while programs run") == set(warehouse.lines)


def test_protobuf_messages_round_trip(stage: Stage) -> None:
    station = stage.start("protobuf.station")
    station.wait_for("station: started")

    thermometer = stage.start("protobuf.thermometer")
    assert thermometer.finish() == ["thermometer: roof from -1.5 to 7.25 degrees"]
    assert shown("Send Protobuf messages") == set(thermometer.lines)
    assert station.stop() == ["station: started", "station: 3 readings of roof"]


def test_watcher_receives_the_whole_conversation_of_a_remote_team(stage: Stage) -> None:
    watcher = stage.start("agentchat_team.watcher")
    watcher.wait_for("watcher: started")

    assert stage.start("agentchat_team.team").finish() == [
        "team: 5 messages, ended because: Maximum number of turns 4 reached."
    ]
    watcher.wait_for("watcher: the team has ended")
    assert watcher.stop() == [
        "watcher: started",
        "watcher: the task is: Write a poem.",
        "watcher: writer says: Roses are red.",
        "watcher: critic says: Not new. Go on.",
        "watcher: writer says: Violets are blue.",
        "watcher: critic says: It will do.",
        "watcher: the team has ended",
    ]
    assert shown("Run an AgentChat team, and watch it") == set(watcher.lines)


def test_notebook_continues_in_a_new_process_after_the_old_one_was_killed(stage: Stage) -> None:
    worker = stage.start("kept_state.worker")
    assert stage.start("kept_state.writer", "buy", "tea").finish() == ["writer: the notebook has ['buy tea']"]
    worker.kill()

    worker = stage.start("kept_state.worker")
    worker.wait_for("worker: started")
    writer = stage.start("kept_state.writer", "call", "Ann")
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


def test_guide_gives_the_command_of_each_program_and_no_other() -> None:
    programs = {
        f"examples.{path.parent.name}.{path.stem}".removesuffix(".__main__")
        for path in EXAMPLES.glob("*/*.py")
        if "__main__" in path.read_text(encoding="utf-8")
    }
    assert set(re.findall(r"python -m (examples\.[\w.]+)", GUIDE)) == programs
