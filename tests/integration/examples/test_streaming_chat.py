"""Both forms of the streaming chat give each user their own answers, and the guide shows their difference."""

import asyncio
import difflib
import os
import re
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, suppress

import httpx
import pytest

from examples.streaming_chat import per_session
from tests.integration.examples.example_runner import ROOT
from tests.support.clusters import endpoint_of, eventually, within
from tests.support.curve import state_home
from tests.support.forwarders import clean_environment
from tests.support.timeouts import DEADLINE_S

pytestmark = pytest.mark.integration

USERS = [f"user{number}" for number in range(10)]


def request_of(user, text):
    return {"method": "POST", "url": "/chat", "json": {"text": text}, "headers": {"Cookie": f"user={user}"}}


async def ask_all(http, text):
    responses = await asyncio.gather(*(http.request(**request_of(user, f"{text}-{user}?")) for user in USERS))
    return [response.text for response in responses]


def answers_to(*texts):
    return [" ".join(["So far you have asked:", *(f"{text}-{user}?" for text in texts)]) for user in USERS]


@pytest.fixture
async def start(cluster, tmp_path):
    """Starts a module in the test's cluster, and returns the path of its log."""
    environment = clean_environment() | {
        "PYTHONPATH": str(ROOT),
        "XDG_STATE_HOME": state_home(tmp_path),
        "OPENAI_MODEL": "",
        "ZMQAGENTS_CLUSTER": cluster.name,
        "ZMQAGENTS_DISCOVERY": "none",
        "ZMQAGENTS_SEEDS": endpoint_of(await cluster.host()),
    }
    processes = {}

    def start(module, *arguments):
        log = tmp_path / f"{module}.log"
        with log.open("w") as output:
            processes[log] = subprocess.Popen(
                [sys.executable, "-m", module, *arguments],
                cwd=tmp_path,
                env=environment,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        return log

    yield start
    for log, process in processes.items():
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        sys.stderr.write(log.read_text())  # for the check of warnings


async def test_runtime_for_each_session_gives_each_user_their_own_answer(monkeypatch):
    monkeypatch.delenv("OPENAI_MODEL", raising=False)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(per_session.app), base_url="http://chat") as http:
        answers = await within(ask_all(http, "tea"))
    while per_session.sessions:
        _, (runtime, _) = per_session.sessions.popitem()
        await runtime.close()
    assert answers == answers_to("tea")


@pytest.mark.slow
async def test_two_servers_and_two_workers_stream_to_ten_users_at_once(cluster, start, tmp_path):
    start("zmqagents", "run", "tests.integration.programs.held_chat:setup", "--workers=2")
    patience = f"--timeout-worker-healthcheck={DEADLINE_S:.0f}"  # or uvicorn replaces a process that starts slowly
    log = start("uvicorn", "examples.streaming_chat.per_user:app", "--workers=2", "--port=0", patience)
    await (await cluster.host()).wait_for_agents("assistant", 2, timeout_s=DEADLINE_S)
    await eventually(lambda: log.read_text().count("Application startup complete") == 2)
    url = re.search(r"running on (\S+)", log.read_text())[1]
    limits = httpx.Limits(max_keepalive_connections=0)  # so that either server may get each request

    async with AsyncExitStack() as stack:
        http = httpx.AsyncClient(base_url=url, limits=limits, timeout=DEADLINE_S, trust_env=False)
        await stack.enter_async_context(http)
        responses = [await stack.enter_async_context(http.stream(**request_of(user, f"tea-{user}?"))) for user in USERS]
        streams = [response.aiter_text() for response in responses]
        assert [await anext(stream) for stream in streams] == ["So"] * len(USERS)  # while the model holds the rest
        (tmp_path / "go").touch()
        for stream, expected in zip(streams, answers_to("tea"), strict=True):
            assert "So" + "".join([part async for part in stream]) == expected
        assert await ask_all(http, "milk") == answers_to("tea", "milk")


def test_guide_shows_every_line_that_differs():
    def code(name):
        source = (ROOT / "examples/streaming_chat" / name).read_text(encoding="utf-8")
        return [line for line in source.partition("@dataclass")[2].splitlines() if line]

    def changed(lines):
        return sorted(line for line in lines if re.match(r"[+-](?![+-]{2}).", line))

    guide = (ROOT / "docs/migrating-from-autogen.md").read_text(encoding="utf-8")
    shown = "".join(re.findall(r"^```diff\n(.*?)^```", guide, flags=re.DOTALL | re.MULTILINE)).splitlines()
    assert changed(shown) == changed(difflib.unified_diff(code("per_session.py"), code("per_user.py")))
