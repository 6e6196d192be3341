"""examples/aspnet_chat, with the commands of the examples' guide, in a browser."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.async_api import async_playwright, expect

from tests.dotnet.programs import MARKS, built, shared
from tests.support.browsers import launch_chromium
from tests.support.clusters import eventually, new_name
from tests.support.forwarders import clean_environment
from tests.support.processes import DEADLINE_S, ROOT
from tools.lib import dotnet

pytestmark = [*MARKS, pytest.mark.slow]

SECTION = (ROOT / "examples/README.md").read_text(encoding="utf-8").partition("## Chat through ASP.NET Core")[2]
_, WORKER, SERVICE = re.search(r"```sh\n(.*?)```", SECTION, re.DOTALL)[1].splitlines()
ANSWER = re.search(r"```text\n(.*)", SECTION)[1]
CLUSTER = json.loads((ROOT / "examples/aspnet_chat/appsettings.json").read_bytes())["ZmqAgents"]["Cluster"]


@pytest.fixture
def start(tmp_path, tmp_path_factory):
    """Starts a command, and returns a function that searches its output."""
    built(ROOT / "examples/aspnet_chat/AspnetChat.csproj", shared(tmp_path_factory))
    name = new_name()
    own = {
        "ASPNETCORE_URLS": "http://127.0.0.1:0",
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYDANTIC_AI_NO_VERSION_CHECK": "1",
        "OPENAI_MODEL": "",
        "ZmqAgents__Cluster": name,
        "ZMQAGENTS_STATE": f"sqlite:///{tmp_path}/state.db",
    }
    environment = clean_environment() | dotnet.settings(shared(tmp_path_factory)) | own
    started = []

    def start_command(command):
        log = tmp_path / f"{len(started)}.log"
        with log.open("w") as file:
            options = {"cwd": ROOT, "env": environment, "stdout": file, "stderr": file, "start_new_session": True}
            started.append(subprocess.Popen(command.replace(CLUSTER, name).split(), **options))
        return lambda pattern: re.findall(pattern, log.read_text())

    yield start_command
    for process in started:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


async def test_its_own_test_passes(start, tmp_path_factory):
    built(ROOT / "examples/aspnet_chat/tests/OrdersTests.csproj", shared(tmp_path_factory))
    output = start(re.search(r"dotnet run .*/tests", SECTION)[0] + " --no-build")
    await eventually(lambda: output("Passed|Unhandled"), DEADLINE_S)
    assert output("Passed"), output(".+")


async def test_page_streams_an_answer_whose_tool_has_called_csharp_in_one_trace(start):
    worker, service = start(WORKER), start(f"{SERVICE} --no-build")
    await eventually(lambda: worker("is ready") and service("Now listening"), DEADLINE_S)
    [url] = service(r"Now listening on: (\S+)")

    async with async_playwright() as playwright, await launch_chromium(playwright) as browser:
        page = await browser.new_page()
        await page.goto(url)
        await page.evaluate("""() => {
            const log = document.querySelector("[role=log]");
            window.shown = [];
            new MutationObserver(() => shown.push(log.lastChild.textContent))
                .observe(log, {childList: true, subtree: true});
        }""")
        await page.get_by_role("button").click()
        await expect(page.locator(".answer")).to_have_text(ANSWER, timeout=1000 * DEADLINE_S)
        assert any(text and text != ANSWER and ANSWER.startswith(text) for text in await page.evaluate("shown"))
        await page.get_by_label("Message").fill("And order 18?")
        await page.get_by_role("button").click()
        await expect(page.locator(".answer").last).to_have_text("You have no order 18.", timeout=1000 * DEADLINE_S)
        assert await (await page.request.get(f"{url}/health")).text() == "Healthy"

    trace_id = service(r"trace (\w+): Server orders/FindOrder")[0]
    in_service, in_worker = (search(rf"trace {trace_id}: (.*)") for search in (service, worker))
    assert in_service[:2] == ["Server orders/FindOrder", "Client support/str"]
    assert len(in_service) == 3  # with the request's
    assert {"Server support/str", "Client orders/FindOrder"} <= set(in_worker)
