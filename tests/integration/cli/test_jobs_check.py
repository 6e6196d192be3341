"""``zmqagents jobs check`` finds what a deploy would stop, and runs, sends and writes nothing."""

import asyncio
import linecache
import select
import socket
from pathlib import Path

import pytest

from tests.compatibility.releases import run_python
from tests.integration.cli.deployed_jobs import WORKFLOWS
from tests.support.commands import run
from tests.support.databases import contents_of
from tests.support.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow]

APP = "tests.integration.cli.deployed_jobs"


def fill(url):
    run_python(ROOT, "-c", f"from {APP} import main; main()", url)
    return url


def check(*arguments, setup="setup", **environment):
    ended = asyncio.run(run("jobs", "check", f"{APP}:{setup}", *arguments, **environment))
    assert "RAN" not in ended.stdout + ended.stderr
    return ended


def findings_of(ended, workflow):
    return [one for one in ended.document["findings"] if one["agent"] == f"{workflow}/ann"]


def kinds_of(ended, workflow):
    return " ".join(f"{one['level']}:{one['kind']}" for one in findings_of(ended, workflow))


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    return fill(f"sqlite://{tmp_path_factory.mktemp('crashed')}/state.db")


@pytest.fixture(scope="module")
def unchanged(store):
    return check("--state", store, "--json")


@pytest.fixture(scope="module")
def changed(store):
    return check("--state", store, "--json", "--timeout", "5", DEPLOYED="1")


@pytest.mark.parametrize("workflow", WORKFLOWS)
def test_unchanged_code_stops_no_further_job(unchanged, workflow):
    assert kinds_of(unchanged, workflow) == WORKFLOWS[workflow][2]


@pytest.mark.parametrize("workflow", WORKFLOWS)
def test_change_is_found(changed, workflow):
    assert (changed.status, kinds_of(changed, workflow)) == (1, WORKFLOWS[workflow][1])


def test_every_unfinished_job_is_counted(unchanged):
    counts = [unchanged.document[name] for name in ("jobs", "broken", "unchecked")]
    assert (counts, unchanged.stderr) == ([len(WORKFLOWS) + 1, 1, 1], "")  # with a child


@pytest.mark.parametrize("workflow", ["renamed_in_loop", "renamed_wait", "other_arguments", "raising"])
def test_finding_names_the_changed_line(changed, workflow):
    [finding] = findings_of(changed, workflow)
    assert "V2" in linecache.getline(finding["file"], finding["line"])


def test_added_step_fails_no_check(store):
    ended = check("marked_as_added", "--state", store, DEPLOYED="1")
    assert (ended.status, ended.stdout.splitlines()[-1]) == (0, "2 jobs: 1 passed, 0 would stop, 1 not checked")


def test_removed_option_names_the_upgrade_step(store):
    ended = check("--state", store, "--allow-changed-arguments")
    assert (ended.status, ended.stdout) == (2, "")
    assert "step.options(compare=False)" in ended.stderr


@pytest.mark.real_start
def test_export_is_checked(store, tmp_path):
    export = asyncio.run(run("state", "export", "--state", store)).stdout
    (file := tmp_path / "backup.jsonl").write_text(export)
    ended = check("renamed_last/", "--export", str(file), DEPLOYED="1")
    assert (ended.status, file.read_text()) == (1, export)
    assert "step 'c-v2' would run, but the replay has not reached step 'c'" in ended.stdout
    assert ended.stdout.endswith("0 passed, 1 would stop, 0 not checked\n")


def test_store_and_cluster_of_the_environment_are_untouched(engine_url):
    before = contents_of(fill(engine_url))
    with socket.create_server(("127.0.0.1", 0)) as seed:
        endpoint = f"tcp://127.0.0.1:{seed.getsockname()[1]}"
        environment = {"ZMQAGENTS_STATE": engine_url, "ZMQAGENTS_SEEDS": endpoint, "BROKER_URL": endpoint}
        ended = check("--json", setup="setup_with_own_runtime", **environment)
        assert not select.select([seed], [], [], 0)[0]
    assert (ended.status, ended.document["jobs"]) == (1, len(WORKFLOWS) + 1)
    assert contents_of(engine_url) == before


def test_empty_database_is_an_error_and_stays_empty(engine_url):
    if engine_url.startswith("sqlite"):
        Path(engine_url.removeprefix("sqlite://")).touch()
    ended = check("--state", engine_url)
    assert (ended.status, contents_of(engine_url)) == (1, [])
    assert "holds no data of zmqagents" in ended.stderr


def test_call_in_the_setup_is_refused(store):
    ended = check("--state", store, setup="setup_with_call")
    assert ended.status == 1
    assert "no job was checked" in ended.stderr
    assert "refuses a call to mailer/ann" in ended.stderr
