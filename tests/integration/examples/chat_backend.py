"""Runs examples/chat_backend against a model that the test controls, and plays its users."""

import asyncio
import json
import os
import re
import socket
import sqlite3
import subprocess
import sys
from contextlib import aclosing, asynccontextmanager, closing, suppress

import httpx
import psutil
import uvicorn

from examples.chat_backend.provider import Provider
from tests.support.clusters import endpoint_of, eventually
from tests.support.curve import state_home
from tests.support.ports import free_port
from tests.support.processes import FORKED, ROOT
from tests.support.timeouts import DEADLINE_S
from zmqagents.state import open_store


class GatedProvider(Provider):
    """Pauses each response half-way while ``gate`` is clear."""

    def __init__(self):
        super().__init__(answer_s=0)
        self.gate, self.held = asyncio.Event(), 0

    async def write(self, text):
        async for word in super().write(text):
            yield word
            if word == "purpose. " and not self.gate.is_set():
                self.held += 1
                await self.gate.wait()


class Backend:
    def __init__(self, folder, seed, model_port):
        self.provider, self.runtime, self.port = GatedProvider(), seed, free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.http = httpx.AsyncClient(base_url=self.url, timeout=DEADLINE_S, limits=httpx.Limits(), trust_env=False)
        self.reconnections = 0
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("ZMQAGENTS_", "OPENAI_"))},
            "ZMQAGENTS_CLUSTER": seed.config.cluster,
            "ZMQAGENTS_DISCOVERY": "none",
            "ZMQAGENTS_SEEDS": endpoint_of(seed),
            "XDG_STATE_HOME": state_home(folder),
            "CHAT_LEDGER": str(folder / "refunds.db"),
            "OPENAI_BASE_URL": f"http://127.0.0.1:{model_port}/v1",
            "OPENAI_MODEL": "scripted",
            "no_proxy": "127.0.0.1",
        }
        self._log, self._processes = folder / "log", []

    def start(self, command):
        with self._log.open("a") as log:
            arguments = [FORKED, "-m", *command.split()]
            self._processes.append(subprocess.Popen(arguments, cwd=ROOT, env=self.environment, stdout=log, stderr=log))
        return self._processes[-1]

    def start_web(self):
        options = f"--port {self.port} --no-access-log"
        self.environment["CHAT_NO_LOGIN"] = "1"  # unless the test has set a token file
        return self.start(f"uvicorn examples.chat_backend.web:app {options}")

    async def logged(self, pattern, count=1):
        """The matches in the processes' output, once there are enough."""
        await eventually(lambda: len(re.findall(pattern, self._log.read_text())) >= count, 4 * DEADLINE_S)
        return re.findall(pattern, self._log.read_text())

    def refunds(self):
        """For each payment, its order and how often it was requested."""
        with closing(sqlite3.connect(self.environment["CHAT_LEDGER"])) as ledger:
            return sorted(ledger.execute("SELECT order_id, requests FROM refunds"))

    async def stored_conversations(self):
        [path] = self._log.parent.glob("zmqagents/*.db")
        store = open_store(f"sqlite:///{path}")
        await store.open()
        rows = await store.rows("support/user-", "", 1_000)
        await store.close()
        return {row.key: json.loads(row.value)["agent"]["llm_context"]["messages"] for row in rows}

    async def send(self, path, text):
        """With a double click."""
        responses = await asyncio.gather(
            *(self.http.put(f"/api/conversations/{path}", json={"text": text}) for _ in range(2))
        )
        assert [response.status_code for response in responses] == [202, 202]

    async def answer(self, path):
        shown = ""
        async with aclosing(self._events(path)) as events:
            async for name, data in events:
                shown = "" if name == "restart" else shown + data.get("text", "")
                if name == "done":
                    break
        assert data["response"]["text"].startswith(shown.strip())
        return data["response"]["text"]

    async def _events(self, path):
        """As a browser's EventSource."""
        last_id = "0"
        while True:
            with suppress(httpx.TransportError):
                async with self.http.stream(
                    "GET", f"/api/conversations/{path}/events", headers={"Last-Event-ID": last_id}
                ) as response:
                    assert response.status_code == 200
                    event = {}
                    async for line in response.aiter_lines():
                        name, _, event[name] = line.partition(": ")
                        if not line and "data" in event:
                            last_id = event.get("id", last_id)
                            yield event["event"], json.loads(event["data"])
                            event = {}
            self.reconnections += 1
            await asyncio.sleep(1)

    def kill_all(self):
        for process in self._processes:
            if process.poll() is None:
                for one in [process, *psutil.Process(process.pid).children(recursive=True)]:
                    with suppress(psutil.NoSuchProcess):
                        one.kill()
            process.wait()
        if self._processes:
            sys.stderr.write(self._log.read_text())


@asynccontextmanager
async def chat_backend(folder, seed):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        backend = Backend(folder, seed, listener.getsockname()[1])
        server = uvicorn.Server(uvicorn.Config(backend.provider, lifespan="off", ws="none", log_config=None))
        serving = asyncio.create_task(server.serve([listener]))
        try:
            yield backend
        finally:
            backend.kill_all()
            backend.provider.gate.set()
            server.should_exit = True
            await backend.http.aclose()
            await serving
