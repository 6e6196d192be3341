"""The files and commands under "One server" in docs/deploying.md serve a conversation.

The test stands in for systemd: it runs each unit's ``ExecStart`` with that unit's environment file and directory.
"""

import asyncio
import contextlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

import httpx
import pytest

from tests.support.clusters import within
from tests.support.processes import ROOT
from tests.support.requirements import require_tool
from tests.support.timeouts import DEADLINE_S
from zmqagents.runner.process import UNRESPONSIVE_S

pytestmark = pytest.mark.integration

SECTION = (ROOT / "docs/deploying.md").read_text().partition("\n## One server\n")[2].partition("\n## ")[0]
FILES = dict(re.findall(r"^```ini\n# ([/\w.-]+).*?\n(.*?)^```", SECTION, flags=re.DOTALL | re.MULTILINE))
WORKERS, HTTP = (f"/etc/systemd/system/shop-{name}.service" for name in ("workers", "http"))
APP = """
from zmqagents.conversations import Adapter, TurnResponse, TurnResult, host

class Echo(Adapter):
    @classmethod
    def accepts(cls, agent):
        return True

    async def run(self, turn):
        return TurnResult(None, TurnResponse(turn.input.text.upper()))

async def setup(runtime):
    await host(runtime, object(), name="support", adapter=Echo)
"""


def service(unit):
    parser = ConfigParser(interpolation=None)
    parser.read_string(FILES[unit])
    return parser["Service"]


def below(root, text):
    """The text, with the server's paths moved into a folder."""
    return re.sub(r"/(srv|var/lib)/shop\b", lambda path: f"{root}{path[0]}", text)


@pytest.fixture
def root(tmp_path):
    """Stands for the server's root directory, with the application and its environment installed."""
    script = tmp_path / "srv/shop/.venv/bin/zmqagents"
    script.parent.mkdir(parents=True)
    path = f'{shlex.quote(str(ROOT))}:"$PYTHONPATH"'  # the second has the hook that reports mistakes
    script.write_text(f'#!/bin/sh\nPYTHONPATH={path} exec "{sys.executable}" -m zmqagents "$@"\n')
    script.chmod(0o755)
    (tmp_path / "srv/shop/app.py").write_text(APP)
    return tmp_path


@contextlib.asynccontextmanager
async def started(unit, root, cluster, *options):
    settings = service(unit)
    (root / "var/lib" / settings["StateDirectory"]).mkdir(parents=True, exist_ok=True)
    variables = dict(line.split("=", 1) for line in below(root, FILES[settings["EnvironmentFile"]]).splitlines())
    process = await asyncio.create_subprocess_exec(
        *shlex.split(below(root, settings["ExecStart"])),
        *options,
        cwd=below(root, settings["WorkingDirectory"]),
        env={"PATH": os.environ["PATH"], **variables, "ZMQAGENTS_CLUSTER": cluster.name},
        stdout=subprocess.PIPE,
    )
    try:
        yield process
        process.terminate()
        await within(process.communicate())
        assert process.returncode == 0  # so Restart=on-failure sees a clean stop
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


@pytest.mark.slow
async def test_units_serve_a_turn_to_the_holder_of_the_token(root, cluster):
    require_tool("openssl")
    secrets = re.search(r"^```sh\n(.*?)^```", SECTION, flags=re.DOTALL | re.MULTILINE)[1]
    await asyncio.to_thread(subprocess.run, ["sh", "-ec", secrets], cwd=root / "srv/shop", check=True)
    token = (root / "srv/shop/tokens").read_text().split()[1]
    turn = "/conversations/support/c1/turns/m1"

    async with started(WORKERS, root, cluster), started(HTTP, root, cluster, "--bind", "127.0.0.1:0") as server:
        url = (await within(server.stdout.readline())).decode().strip()
        proxied = {"host": "shop.example.com"}
        async with httpx.AsyncClient(base_url=url, headers=proxied, timeout=DEADLINE_S, trust_env=False) as client:
            assert (await client.put(turn, json={"text": "Hello"})).status_code == 401
            client.headers["authorization"] = f"Bearer {token}"
            assert (await client.put(turn, json={"text": "Hello"})).is_success
            assert '"text":"HELLO"' in (await client.get(f"{turn}/events")).text
    assert (root / "var/lib/shop/shop.db").exists()


def test_systemd_waits_for_the_drain_of_the_workers():
    settings = service(WORKERS)
    drain_s = float(re.search(r"--drain (\d+)", settings["ExecStart"])[1])
    assert float(settings["TimeoutStopSec"]) > drain_s + UNRESPONSIVE_S


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_systemd_accepts_the_units(root):
    units = {root / Path(unit).name: below(root, FILES[unit]) for unit in (WORKERS, HTTP)}
    for file, text in units.items():
        file.write_text(text)
    verified = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, check=False)
    assert [line for line in verified.stderr.splitlines() if "shop-" in line] == []
    assert verified.returncode == 0, verified.stderr
