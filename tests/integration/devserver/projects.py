"""Runs ``zmqagents dev`` in a folder, and edits its files."""

import os
import re
import subprocess
import sys
from contextlib import asynccontextmanager

import httpx
import psutil

from tests.support.clusters import eventually
from tests.support.processes import FORKED, ROOT
from tests.support.timeouts import DEADLINE_S


class DevProject:
    def __init__(self, folder, log):
        self.folder = folder
        self.environment = {
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "PYDANTIC_AI_NO_BANNER": "1",
            "PYDANTIC_AI_NO_VERSION_CHECK": "1",
        }
        self.http = httpx.AsyncClient(timeout=DEADLINE_S, trust_env=False)
        self.process = None
        self.url = None
        self._log = log

    def write(self, name, text):
        (self.folder / name).write_text(text)

    def edit(self, name, old, new):
        text = (self.folder / name).read_text()
        assert old in text
        self.write(name, text.replace(old, new))

    async def start(self, *options):
        command = [FORKED, "-m", "zmqagents", "dev", "app:setup", "--bind", "127.0.0.1:0", *options]
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=log, stderr=log)  # noqa: ASYNC220
        [self.url] = await self.printed(r"(?m)^(http://\S+)\n")
        self.http.base_url = self.url

    @property
    def output(self):
        return self._log.read_text()

    async def printed(self, pattern, count=1):
        """The matches in its output, once there are enough."""
        await eventually(lambda: len(re.findall(pattern, self.output)) >= count)
        return re.findall(pattern, self.output)

    def workers(self):
        return psutil.Process(self.process.pid).children(recursive=True)

    async def put(self, turn, **body):
        return await self.http.put(f"/conversations/{turn}", json=body)

    async def outcome(self, turn):
        events = await self.http.get(f"/conversations/{turn}/events")
        assert "event: done" in events.text
        return (await self.http.get(f"/conversations/{turn}")).json()

    async def reply(self, turn, text):
        response = await self.put(turn, text=text)
        assert response.status_code == 202, response.text
        return (await self.outcome(turn))["response"]["text"]


@asynccontextmanager
async def dev_project(folder):
    (folder / "project").mkdir(parents=True)
    project = DevProject(folder / "project", folder / "log")
    try:
        yield project
    finally:
        await project.http.aclose()
        if project.process is not None:
            project.process.kill()  # its workers end with it
            project.process.wait()
            sys.stderr.write(project.output)
