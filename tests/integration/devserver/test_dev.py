"""``zmqagents dev`` serves the code that is on disk, in a cluster and a store of its own."""

import os
import signal
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import psutil
import pytest
from typer.testing import CliRunner

from tests.integration.devserver.projects import dev_project
from tests.integration.http.ai_sdk_clients import chat_request
from tests.support import commands
from tests.support.clusters import endpoint_of, eventually
from tests.support.timeouts import DEADLINE_S
from zmqagents.cli.main import app
from zmqagents.devserver.project import open_project

pytestmark = [pytest.mark.integration, pytest.mark.real_start]

PARROT = Path(__file__).with_name("parrot.py").read_text()
CHAT = "Polly Parrot/ann/turns"
ORDER = {"tea": "sencha", "grams": 100, "address": {"city": "Ulm"}}


async def test_each_request_gets_the_code_on_disk_and_the_conversation_continues(project, cluster, tmp_path):
    production = await cluster.host()
    variables = {
        "ZMQAGENTS_CLUSTER": production.config.cluster,
        "ZMQAGENTS_SEEDS": endpoint_of(production),
        "ZMQAGENTS_STATE": f"sqlite://{tmp_path}/production.db",
    }
    project.environment |= {**variables, "PYTHONPROFILEIMPORTTIME": "1"}  # it prints each import
    project.write("app.py", "def setup(:")
    await project.start()
    refused = await project.put(f"{CHAT}/1", text="a")
    assert (refused.status_code, "SyntaxError" in refused.json()["traceback"]) == (503, True)
    await project.printed("SyntaxError")

    # As an application does that loads a `.env` file.
    project.write("app.py", f"import os; os.environ.update({variables})\n{PARROT}")
    assert await project.reply(f"{CHAT}/1", "a") == "old 1: a"
    assert await project.reply(f"{CHAT}/1", "a") == "old 1: a"
    assert (await project.http.post("/agents/cart/1/calls/Order", json=ORDER)).json()["grams"] == 100

    project.edit("app.py", 'MODEL = "old"', 'MODEL = "new"')
    project.edit("app.py", '"cart"', '"till"')
    assert await project.reply(f"{CHAT}/2", "b") == "new 2: b"
    repeated = await project.put(f"{CHAT}/1", text="a")
    assert (repeated.status_code, repeated.json()["code"]) == (409, "id-reused")
    for agent_type, status in [("cart", 404), ("till", 200)]:
        assert (await project.http.post(f"/agents/{agent_type}/1/calls/Order", json=ORDER)).status_code == status

    dashboard = (await project.http.get("/page/site.json")).json()["dev"]["dashboard"]
    assert "<html" in (await project.http.get(dashboard)).text
    for path in ("/", "/page/site.json", "/approvals", "/dashboard/", "/openapi.json"):
        assert (await project.http.get(path, headers={"host": "other.test"})).status_code == 421
    for path in ("/agents/till/1/calls/Order", "/approvals/1", "/dashboard/actions"):
        assert (await project.http.post(path, json=ORDER, headers={"origin": "http://other.test"})).status_code == 403

    assert "a2a.server" not in project.output
    assert (await project.http.get("/.well-known/agent-card.json")).json()["name"] == "Polly Parrot"
    assert "a2a.server" in project.output
    message = {"messageId": "3", "contextId": "ann", "role": "ROLE_USER", "parts": [{"text": "c"}]}
    send = partial(project.http.post, "/a2a/Polly Parrot/message:send", json={"message": message})
    assert "new 3: c" in (await send(headers={"a2a-version": "1.0"})).text
    assert (await send(headers={"origin": "http://other.test"})).json()["error"]["code"] == 403

    assert (production.peers(), (tmp_path / "production.db").exists()) == ([], False)
    workers = project.workers()
    project.process.send_signal(signal.SIGINT)
    await eventually(lambda: project.process.poll() is not None)
    assert (project.process.returncode, [one for one in workers if one.is_running()]) == (0, [])


@pytest.mark.soak
async def test_files_count_as_edits_if_the_application_reads_them_and_does_not_write_them(project):
    project.write("app.py", PARROT.replace('MODEL = "old"', 'MODEL = Path("model.txt").read_text()'))
    await project.start()
    await project.printed("FileNotFoundError")
    project.write("model.txt", "one")
    await project.printed("ready in")
    assert await project.reply(f"{CHAT}/1", "script") == "one 1: script"
    project.write("model.txt", "two")
    assert await project.reply(f"{CHAT}/2", "b") == "two 2: b"
    assert await project.printed("(.*) changed") == ["model.txt", "model.txt"]


@pytest.mark.soak
async def test_edit_ends_an_endless_loop_and_a_crashed_worker_is_restarted(project):
    project.write("app.py", PARROT)
    await project.start()
    await project.put(f"{CHAT}/1", text="spin")
    await eventually((project.folder / "spinning").exists)
    project.edit("app.py", 'MODEL = "old"', 'MODEL = "new"')
    assert (await project.outcome(f"{CHAT}/1"))["response"]["text"] == "new 1: spin"

    await project.put(f"{CHAT}/2", text="pay")
    await project.outcome(f"{CHAT}/2")
    for worker in project.workers():
        worker.kill()
    await project.printed("(?s)killed by SIGKILL.*restarted")
    [approval] = (await project.http.get("/approvals")).json()["approvals"]
    assert (await project.http.post(f"/approvals/{approval['id']}", json={"answer": True})).status_code == 202


@pytest.mark.soak
async def test_edit_ends_a_start_that_hangs(project):
    project.write("app.py", "import pathlib, time; pathlib.Path('hanging').touch(); time.sleep(3600)")
    await project.start()
    await eventually((project.folder / "hanging").exists)
    project.write("app.py", PARROT)
    assert await project.reply(f"{CHAT}/1", "a") == "old 1: a"


@pytest.mark.soak
async def test_two_projects_share_nothing_and_each_survives_a_kill(project, tmp_path):
    async with dev_project(tmp_path / "other") as other:
        for one in (project, other):
            one.write("app.py", PARROT)
            await one.start()
        assert await project.reply(f"{CHAT}/1", "a") == "old 1: a"
        assert await other.reply(f"{CHAT}/1", "b") == "old 1: b"
    workers = project.workers()
    project.process.kill()
    project.process.wait()
    await eventually(lambda: not any(map(_is_alive, workers)))
    await project.start()
    assert await project.reply(f"{CHAT}/2", "c") == "old 2: c"
    claim = await commands.run("state", "claim", "--state", f"sqlite:{project.folder}/.zmqagents/dev.db")
    assert claim.stdout.endswith("is not claimed\n")


def _is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr("zmqagents.cli.dev.log_to_stderr", lambda _, verbose: None)
    return lambda *arguments: CliRunner().invoke(app, ["dev", *arguments])


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("app.py", "MODULE:FUNCTION"),
        ("app:setup --app-dir ..", "working directory"),
        ("app:setup --bind 0.0.0.0:0", "loopback only"),
        ("app:setup --bind 0", "HOST:PORT"),
        ("app:setup --user developer", "other than 'developer'"),
    ],
)
def test_invalid_argument_is_refused_before_anything_is_created(run, tmp_path, arguments, advice):
    result = run(*arguments.split())
    assert (result.exit_code, advice in result.output, list(tmp_path.iterdir())) == (2, True, [])


def test_port_in_use_is_refused(run):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        result = run("app:setup", "--bind", f"127.0.0.1:{taken.getsockname()[1]}")
    assert (result.exit_code, "Choose another --bind" in result.output) == (1, True)


def test_second_server_in_one_folder_is_refused(run, tmp_path):
    with open_project(tmp_path):
        result = run("app:setup", "--bind", "127.0.0.1:0")
    assert (result.exit_code, "another `zmqagents dev` is running" in result.output) == (1, True)


def test_missing_package_names_the_extra(run, monkeypatch):
    monkeypatch.setitem(sys.modules, "jsonschema_rs", None)
    result = run("app:setup", "--bind", "127.0.0.1:0")
    assert (result.exit_code, "[dev-server]" in result.output) == (1, True)


async def test_page_at_an_allowed_origin_can_chat_and_read_why_the_application_has_failed(project):
    page = {"origin": "http://localhost:5173"}
    project.write("app.py", PARROT)
    await project.start("--allowed-origin", page["origin"], "--user", "ann")
    api = "/ai-sdk/Polly Parrot"
    asking = {"access-control-request-method": "POST", "access-control-request-headers": "authorization"}
    preflight = await project.http.options(api, headers=page | asking)
    answered = await project.http.post(api, json=chat_request("Hi"), headers=page)
    foreign = await project.http.post(api, json=chat_request("Hi"), headers={"origin": "http://localhost:3000"})
    project.write("app.py", "raise KeyError")
    failed = await project.http.post(api, json=chat_request("Hi", "m2"), headers=page)

    responses = preflight, answered, failed, foreign
    assert [one.status_code for one in responses] == [200, 200, 503, 403]
    assert [one.headers.get("access-control-allow-origin") for one in responses] == [page["origin"]] * 3 + [None]
    assert "old 1: Hi" in answered.text


@pytest.mark.parametrize(("origin", "advice"), [("*", "any web page"), ("localhost:5173", "origins without a path")])
def test_invalid_origin_is_refused(tmp_path, origin, advice):
    options = ["--bind", "127.0.0.1:0", "--user", "ann", "--allowed-origin", origin]
    command = [sys.executable, "-m", "zmqagents", "dev", "app:setup", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (done.returncode, advice in done.stderr) == (2, True)
