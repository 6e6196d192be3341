"""Runs ``zmqagents run`` in a folder, and reads its log and its probes."""

import asyncio
import json
import re
import subprocess
import sys

from tests.support.clusters import eventually, within
from tests.support.forwarders import get

APP = "from tests.integration.programs.served import heavy_runtime, setup\n"


class Runner:
    def __init__(self, folder, arguments, environment, **options):
        self._log = folder / "runner.log"
        command = [sys.executable, "-m", "zmqagents", "run", "--health", "127.0.0.1:0", *arguments]
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                command, env=environment, stderr=log, start_new_session=True, **{"cwd": folder, **options}
            )

    @property
    def log(self):
        return self._log.read_text()

    async def logs(self, text, times=1):
        await eventually(lambda: self.log.count(text) >= times or self.process.poll() is not None)
        assert self.log.count(text) >= times

    async def probe(self, path="/readyz"):
        await self.logs("/healthz")
        status, body = await get(re.search(r"http://(\S+)/healthz", self.log)[1], path)
        return status, json.loads(body)["workers"]

    async def until(self, status, path="/readyz"):
        async def poll():
            while (response := await self.probe(path))[0] != status:  # noqa: ASYNC110 - another process
                await asyncio.sleep(0.1)
            return response[1]

        return await within(poll())

    async def ready(self):
        return {worker["pid"] for worker in await self.until(200)}

    async def exit_status(self):
        await eventually(lambda: self.process.poll() is not None)
        return self.process.returncode
